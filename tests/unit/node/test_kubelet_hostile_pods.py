"""Pods that would stay for ever, hold up others, or have the agent do more than their limits allow."""

import asyncio
import contextlib
import socket
from collections import deque

import msgspec
import pytest

from edgekube.api.resource import Key
from edgekube.api.types import core_v1
from edgekube.node.env.downward import PodPlacement
from edgekube.node.env.environment import Sources, environment
from edgekube.node.env.expand import TooLong
from edgekube.node.pod.state import TerminationReason
from edgekube.node.probes.check import ProbeTarget, ask
from edgekube.node.volumes.atomic import write_files
from edgekube.node.volumes.base import VolumeFile
from edgekube.runtime.base import InvalidContainerSpec

YEARS = 300_000_000
FAILS = {"exec": {"command": ["false"]}}
BIG = msgspec.convert(
    {"metadata": {"name": "big", "namespace": "default"}, "data": {"a": "eHh4" * 300_000, "b": ""}},
    core_v1.Secret,
)
TOKEN = {"serviceAccountToken": {"path": "t"}}
ANNOTATIONS = {"fieldRef": {"fieldPath": "metadata.annotations"}}


def secret(key, paths):
    return {
        "projected": {
            "sources": [{"secret": {"name": "big", "items": [{"key": key, "path": str(p)} for p in paths]}}]
        }
    }


MULTIPLIED = {
    "in a volume": [secret("a", range(40))],
    "in many volumes": [secret("a", ["a"])] * 40,
    "by folders": [secret("b", (f"{n}/{'d/' * 500}x" for n in range(20)))],
    "annotations": [{"downwardAPI": {"items": [{"path": str(n), **ANNOTATIONS} for n in range(200)]}}],
    "volumes": [{"emptyDir": {}}] * 600,
    "tokens": [{"projected": {"sources": [TOKEN] * 100}}],
}


@pytest.mark.attack("pod", "fills the agent's memory")
@pytest.mark.looptime
@pytest.mark.parametrize("how", MULTIPLIED)
async def test_volumes_do_not_multiply_what_is_small(rig, pod_of, how):
    volumes = [{"name": f"v{number}", **volume} for number, volume in enumerate(MULTIPLIED[how])]
    rig.cache.secrets.set(BIG)
    rig.start()
    rig.put(pod_of({"volumes": volumes}, annotations={"long": "x" * 200_000}))
    await rig.until(lambda: any(event.uid == "uid-web" for event in rig.notes.events))
    assert "at most" in next(event for event in rig.notes.events if event.uid == "uid-web").message


@pytest.mark.attack("pod", "fills the agent's memory")
def test_names_count_towards_an_environments_size(pod_of):
    keys = core_v1.ConfigMap(data=dict.fromkeys(map(str, range(100)), ""))
    pod = pod_of(
        {"containers": [{"name": "c", "envFrom": [{"prefix": "P" * 100_000, "configMapRef": {"name": "c"}}]}]}
    )
    with pytest.raises(TooLong):
        environment(pod, pod.spec.containers[0], Sources(lambda _: keys, {}.get, {}, PodPlacement()))


@pytest.mark.attack("pod", "outlasts eviction and deletion")
@pytest.mark.looptime
@pytest.mark.parametrize("end", ["evicted", "forced", "deleted"])
@pytest.mark.parametrize("state", ["running", "unhealthy", "overdue", "deleted", "preempted"])
async def test_a_grace_period_of_years_protects_from_nothing(rig, pod_of, state, end):
    container = {
        "name": "main",
        "image": "fake/stubborn",
        "livenessProbe": FAILS if state == "unhealthy" else None,
    }
    pod = pod_of(
        {
            "containers": [container],
            "terminationGracePeriodSeconds": YEARS,
            "activeDeadlineSeconds": 5 if state == "overdue" else None,
        }
    )
    rig.start()
    rig.put(pod)
    await rig.until(lambda: "Started" in rig.notes.reasons())
    worker = rig.kubelet._workers["uid-web"]
    if state == "deleted":
        rig.delete(pod, grace=YEARS)
    elif state == "preempted":
        worker.terminate(TerminationReason(reason="Preempting", message=""))
    await rig.until(lambda: state == "running" or "Killing" in rig.notes.reasons(), seconds=60)
    await rig.until(lambda: worker.running)
    if end == "evicted":
        worker.terminate(TerminationReason(reason="Evicted", message="", grace=1.0))
    elif end == "forced":
        rig.cache.pods.delete(Key("default", "web"))
    else:
        rig.delete(pod, grace=1)
    await rig.until(lambda: not worker.running, seconds=35)


@pytest.mark.attack("pod", "keeps others from their images")
@pytest.mark.looptime
async def test_a_registry_that_never_ends_holds_up_its_own_namespace_only(rig, pod_of):
    begun = []

    def wrap(runtime):
        pull = runtime.images.pull

        async def slowly(image, credentials=None):
            begun.append(image)
            await asyncio.sleep(YEARS if "slow" in image else 0)
            return await pull(image, credentials)

        runtime.images.pull = slowly
        return runtime

    rig.runtime_wrapper = wrap
    rig.start()
    for name in "abc":
        spec = {"containers": [{"name": "main", "image": f"slow.example/{name}"}]}
        rig.put(pod_of(spec, name=name, uid=name, namespace="mallory"))
    await rig.until(lambda: begun)
    rig.put(pod_of())
    await rig.until(lambda: "Started" in rig.notes.reasons(), seconds=70)
    assert len(begun) == 2


@contextlib.asynccontextmanager
async def probed(**action):
    """Yield the pod's end of a connection, and the task of the probe or hook that made it."""
    with socket.create_server(("127.0.0.1", 0)) as server:
        server.setblocking(False)
        probe = msgspec.convert({"httpGet": {"port": server.getsockname()[1], **action}}, core_v1.Probe)
        target = ProbeTarget(container=core_v1.Container(name="c"), id="", address="127.0.0.1")
        task = asyncio.create_task(ask(probe, target, None))
        with (await asyncio.get_running_loop().sock_accept(server))[0] as connection:
            yield connection, task


@pytest.mark.attack("pod", "answers a hook without end")
async def test_a_hook_is_not_told_to_continue_for_ever():
    async with probed() as (connection, hook):
        connection.sendall(b"HTTP/1.1 100 Continue\r\n\r\n" * 100 + b"HTTP/1.1 200 OK\r\n\r\n")
        assert "too many" in (await hook).output


@pytest.mark.attack("pod", "fills the agent's memory")
async def test_a_probe_that_is_not_read_is_not_kept():
    loop = asyncio.get_running_loop()
    size = 8 << 20
    async with probed(httpHeaders=[{"name": "a", "value": "x" * size}]) as (connection, probe):
        received = len(await loop.sock_recv(connection, 1))
        probe.cancel()
        await asyncio.wait([probe])
        while piece := await loop.sock_recv(connection, 1 << 20):
            received += len(piece)
    assert received < size


@pytest.mark.attack("pod", "fills the agent's memory")
@pytest.mark.parametrize("path", ["a/below", "./a", "nul\0"])
def test_a_volume_that_cannot_be_written_leaves_no_copies(tmp_path, path):
    for _ in range(3):
        with contextlib.suppress(OSError, ValueError):
            write_files(tmp_path, {"a": VolumeFile(b"1"), path: VolumeFile(b"2")})
    assert len(list(tmp_path.glob("..20*"))) <= 1


@pytest.mark.attack("pod", "cuts its board off by a huge status")
@pytest.mark.looptime
async def test_what_an_image_has_the_runtime_say_is_reported_in_short(rig, pod_of):
    rig.machine.failures["create"] = deque([InvalidContainerSpec("invalid signal: " + "x" * 1_000_000)])
    rig.start()
    rig.put(pod_of())
    await rig.until(lambda: "Started" in rig.notes.reasons())
    assert "invalid signal" in repr(rig.notes.statuses)
    assert len(repr((rig.notes.statuses, rig.notes.events))) < 100_000
