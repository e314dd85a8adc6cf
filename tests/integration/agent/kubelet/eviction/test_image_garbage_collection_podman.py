"""Test image garbage collection and usage measurement on real Podman."""

import pytest

from edgekube.agent.kubelet.images.pull_records import PulledImage
from edgekube.host.runtime.image_archive import write_archive
from tests.support.kubelet.podman_harness import node
from tests.support.runtime.machine import IMAGE

__all__ = ["node"]

pytestmark = pytest.mark.root

SPEC = {
    "hostNetwork": True,
    "terminationGracePeriodSeconds": 1,
    "volumes": [{"name": "e", "emptyDir": {}}],
    "containers": [
        {
            "name": "main",
            "image": IMAGE,
            "command": [
                "sh",
                "-c",
                (
                    "exec 3>/gone 4>/e/gone; rm /gone /e/gone; "
                    "head -c 1000000 /dev/zero >&3; head -c 1000000 /dev/zero >&4; "
                    "head -c 5000000 /dev/zero > /layer; head -c 3000000 /dev/zero > /e/file; sleep 1000"
                ),
            ],
            "volumeMounts": [{"name": "e", "mountPath": "/e"}],
            "readinessProbe": {
                "exec": {"command": ["cat", "/e/file"]},
                "periodSeconds": 1,
                "timeoutSeconds": 30,
            },
        }
    ],
}


async def test_agent_on_real_podman_removes_unused_images_and_measures_pod_usage(node, pod_factory, tmp_path):
    write_archive(tmp_path / "other.tar", "localhost/other:2", files={"file": b"x"}, command=("sh",))
    pod = pod_factory(SPEC)
    node.start()
    node.put(pod)
    await node.until(lambda: "uid-web" in node.reporter.statuses and node.reporter.last().phase == "Running")
    await node.until(lambda: node.reporter.last().container_statuses[0].ready)
    assembly = node.assembly
    images = assembly._runtime.images
    await images.load(tmp_path / "other.tar")
    collector = assembly._image_gc
    await collector.delete_unused()
    assert (await images.inspect("localhost/other:2")).names == ("localhost/other:2",)
    for image in await images.list():
        collector._pulled._records.images[image.id] = PulledImage(0.0)
    collector._records.clear()
    await collector.delete_unused()
    assert [image.names for image in await images.list()] == [(IMAGE,)]

    meter = assembly._new_usage_meter()
    [use] = await meter.measure([pod], disk=True)
    container = use.containers["main"]
    assert container.disk >= 5_000_000
    assert use.volumes["e"] >= 4_000_000
    assert use.total("ephemeral-storage") >= 10_000_000
    assert container.memory > 0
    assert container.pids >= 1
    node.delete(pod, grace=1)
    await node.until(lambda: node.reporter.gone)
