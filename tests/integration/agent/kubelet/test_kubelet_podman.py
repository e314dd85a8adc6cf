"""Test one pod's lifecycle in real time, on real Podman in isolated Linux namespaces."""

import asyncio
from pathlib import Path

import msgspec
import pytest

from edgekube.agent.kubelet.containers.cgroup_cleanup import pod_cgroups
from edgekube.api.types import core_v1
from edgekube.protocol.base import STDOUT, StreamRequest
from tests.support.kubelet.podman_harness import node
from tests.support.kubelet.streams import Pipe
from tests.support.runtime.machine import IMAGE

__all__ = ["node"]

pytestmark = pytest.mark.root

SPEC = {
    "hostNetwork": True,
    "restartPolicy": "OnFailure",
    "terminationGracePeriodSeconds": 5,
    "volumes": [{"name": "v", "configMap": {"name": "settings"}}, {"name": "e", "emptyDir": {}}],
    "initContainers": [
        {
            "name": "init",
            "image": IMAGE,
            "command": ["sh", "-c", "echo from-init > /e/made"],
            "volumeMounts": [{"name": "e", "mountPath": "/e"}],
        }
    ],
    "containers": [
        {
            "name": "main",
            "image": IMAGE,
            "command": ["sh", "-c", "trap 'exit 0' TERM; cat /v/a /e/made; echo $WHO; sleep 1000 & wait"],
            "env": [{"name": "WHO", "valueFrom": {"fieldRef": {"fieldPath": "metadata.name"}}}],
            "volumeMounts": [{"name": "v", "mountPath": "/v"}, {"name": "e", "mountPath": "/e"}],
            "resources": {"limits": {"memory": "64Mi", "cpu": "500m"}},
            "readinessProbe": {
                "exec": {"command": ["cat", "/v/a"]},
                "periodSeconds": 1,
                "timeoutSeconds": 30,
            },
        }
    ],
}


async def test_pod_runs_on_podman_survives_agent_restart_and_is_cleaned_up(node, pod_factory):
    data = {"metadata": {"name": "settings", "namespace": "default"}, "data": {"a": "hello\n"}}
    node.cache.config_maps.set(msgspec.convert(data, core_v1.ConfigMap))
    pod = pod_factory(SPEC)
    node.start()
    node.put(pod)
    await node.until(lambda: node.reporter.statuses and node.reporter.last().container_statuses[0].ready)
    status = node.reporter.last()
    assert status.qos_class == "Burstable"
    assert status.init_container_statuses[0].state.terminated.reason == "Completed"

    logs = Pipe()
    container_id = status.container_statuses[0].container_id
    handler = node.kubelet.stream_handler
    await handler(StreamRequest(kind="logs", namespace="default", pod="web", uid="uid-web"), logs)
    assert logs.of(STDOUT) == b"hello\nfrom-init\nweb\n"
    exec_output = Pipe()
    command = ("sh", "-c", "cat /etc/hostname; exit 3")
    await handler(
        StreamRequest(kind="exec", namespace="default", pod="web", uid="uid-web", command=command),
        exec_output,
    )
    assert exec_output.of(STDOUT) == b"pi\n"
    assert exec_output.status()["details"]["causes"][0]["message"] == "3"

    await node.stop()
    node.reporter.statuses.clear()
    node.start()
    await node.until(lambda: node.reporter.statuses)
    await asyncio.sleep(2)
    assert node.reporter.statuses == {"uid-web": [status]}, "the restarted agent must adopt the running pod"

    node.delete(pod, grace=5)
    await node.until(lambda: node.reporter.gone == ["uid-web"])
    final = node.reporter.last()
    assert final.container_statuses[0].container_id == container_id
    assert (final.phase, final.container_statuses[0].state.terminated.exit_code) == ("Succeeded", 0)
    assert list((node.folder / "pods").iterdir()) == []
    await node.until(lambda: not pod_cgroups(Path("/sys/fs/cgroup"), node.cgroup))
