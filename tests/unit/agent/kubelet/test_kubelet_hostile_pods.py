"""Test the kubelet against pods that try to run forever, block others or exhaust the agent."""

import asyncio
import contextlib
import socket
from collections import deque

import msgspec
import pytest

from edgekube.agent.kubelet.admission import admitter
from edgekube.agent.kubelet.env.downward import PodPlacement
from edgekube.agent.kubelet.env.environment import Sources, environment
from edgekube.agent.kubelet.env.expand import TooLong
from edgekube.agent.kubelet.eviction import image_garbage_collection
from edgekube.agent.kubelet.log.files import Rotation
from edgekube.agent.kubelet.pod import worker as pod_worker
from edgekube.agent.kubelet.pod.state import TerminationReason
from edgekube.agent.kubelet.probes.check import ProbeTarget, run_handler
from edgekube.agent.kubelet.status import stats
from edgekube.agent.kubelet.volumes.atomic import write_files
from edgekube.agent.kubelet.volumes.base import VolumeFile
from edgekube.api.resource import Key
from edgekube.api.types import core_v1
from edgekube.host.runtime.base import InvalidContainerSpec
from tests.support.faults import fail_for_bad_object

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


@pytest.mark.attack("pod", "exhausts the agent's memory")
@pytest.mark.looptime
@pytest.mark.parametrize("how", MULTIPLIED)
async def test_pod_volumes_exceeding_size_or_count_limits_are_rejected(harness, pod_factory, how):
    volumes = [{"name": f"v{number}", **volume} for number, volume in enumerate(MULTIPLIED[how])]
    harness.cache.secrets.set(BIG)
    harness.start()
    harness.put(pod_factory({"volumes": volumes}, annotations={"long": "x" * 200_000}))
    await harness.until(lambda: any(event.uid == "uid-web" for event in harness.reporter.events))
    message = next(event for event in harness.reporter.events if event.uid == "uid-web").message
    assert "at most" in message or "exceed the limit of 32 MiB" in message


@pytest.mark.attack("pod", "exhausts the agent's memory")
def test_env_variable_names_count_toward_the_size_limit_of_a_container_environment(pod_factory):
    keys = core_v1.ConfigMap(data=dict.fromkeys(map(str, range(100)), ""))
    pod = pod_factory(
        {"containers": [{"name": "c", "envFrom": [{"prefix": "P" * 100_000, "configMapRef": {"name": "c"}}]}]}
    )
    with pytest.raises(TooLong):
        environment(pod, pod.spec.containers[0], Sources(lambda _: keys, {}.get, {}, PodPlacement()))


@pytest.mark.attack("pod", "delays eviction and deletion with a long grace period")
@pytest.mark.looptime
@pytest.mark.parametrize("end", ["evicted", "forced", "deleted"])
@pytest.mark.parametrize("state", ["running", "unhealthy", "overdue", "deleted", "preempted"])
async def test_huge_grace_period_does_not_delay_eviction_or_later_deletion(harness, pod_factory, state, end):
    container = {
        "name": "main",
        "image": "fake/stubborn",
        "livenessProbe": FAILS if state == "unhealthy" else None,
    }
    pod = pod_factory(
        {
            "containers": [container],
            "terminationGracePeriodSeconds": YEARS,
            "activeDeadlineSeconds": 5 if state == "overdue" else None,
        }
    )
    harness.start()
    harness.put(pod)
    await harness.until(lambda: "Started" in harness.reporter.reasons())
    worker = harness.assembly._workers["uid-web"]
    if state == "deleted":
        harness.delete(pod, grace=YEARS)
    elif state == "preempted":
        worker.terminate(TerminationReason(reason="Preempting", message=""))
    await harness.until(lambda: state == "running" or "Killing" in harness.reporter.reasons(), seconds=60)
    await harness.until(lambda: worker.running)
    if end == "evicted":
        worker.terminate(TerminationReason(reason="Evicted", message="", grace=1.0))
    elif end == "forced":
        harness.cache.pods.delete(Key("default", "web"))
    else:
        harness.delete(pod, grace=1)
    await harness.until(lambda: not worker.running, seconds=35)


@pytest.mark.attack("pod", "blocks other pods from pulling or using their images")
@pytest.mark.looptime
async def test_stalled_image_pull_does_not_block_pods_in_other_namespaces(harness, pod_factory):
    started_pulls = []

    def wrap(runtime):
        pull = runtime.images.pull

        async def slowly(image, credentials=None, **_):
            started_pulls.append(image)
            await asyncio.sleep(YEARS if "slow" in image else 0)
            return await pull(image, credentials)

        runtime.images.pull = slowly
        return runtime

    harness.runtime_wrapper = wrap
    harness.start()
    for name in "abc":
        spec = {"containers": [{"name": "main", "image": f"slow.example/{name}"}]}
        harness.put(pod_factory(spec, name=name, uid=name, namespace="mallory"))
    await harness.until(lambda: started_pulls)
    harness.put(pod_factory())
    await harness.until(lambda: "Started" in harness.reporter.reasons(), seconds=70)
    assert len(started_pulls) == 2


@contextlib.asynccontextmanager
async def probed(**action):
    """Start an HTTP probe or hook, and yield the pod's end of the connection and the task."""
    with socket.create_server(("127.0.0.1", 0)) as server:
        server.setblocking(False)
        probe = msgspec.convert({"httpGet": {"port": server.getsockname()[1], **action}}, core_v1.Probe)
        target = ProbeTarget(container=core_v1.Container(name="c"), id="", address="127.0.0.1")
        task = asyncio.create_task(run_handler(probe, target, None))
        with (await asyncio.get_running_loop().sock_accept(server))[0] as connection:
            yield connection, task


@pytest.mark.attack("pod", "sends an endless response to a lifecycle hook")
async def test_http_hook_fails_after_too_many_100_continue_responses():
    async with probed() as (connection, hook):
        connection.sendall(b"HTTP/1.1 100 Continue\r\n\r\n" * 100 + b"HTTP/1.1 200 OK\r\n\r\n")
        assert "too many" in (await hook).output


@pytest.mark.attack("pod", "exhausts the agent's memory")
async def test_canceled_http_probe_discards_unsent_request_data():
    loop = asyncio.get_running_loop()
    size = 8 << 20
    async with probed(httpHeaders=[{"name": "a", "value": "x" * size}]) as (connection, probe):
        received = len(await loop.sock_recv(connection, 1))
        probe.cancel()
        await asyncio.wait([probe])
        while piece := await loop.sock_recv(connection, 1 << 20):
            received += len(piece)
    assert received < size


@pytest.mark.attack("pod", "exhausts the agent's memory")
@pytest.mark.parametrize("path", ["a/below", "./a", "nul\0"])
def test_failed_volume_writes_do_not_accumulate_data_directories(tmp_path, path):
    for _ in range(3):
        with contextlib.suppress(OSError, ValueError):
            write_files(tmp_path, {"a": VolumeFile(b"1"), path: VolumeFile(b"2")})
    assert len(list(tmp_path.glob("..20*"))) <= 1


@pytest.mark.attack("pod", "disconnects its node with an oversized status")
@pytest.mark.looptime
async def test_huge_runtime_error_is_truncated_in_status_and_events(harness, pod_factory):
    harness.machine.failures["create"] = deque([InvalidContainerSpec("invalid signal: " + "x" * 1_000_000)])
    harness.start()
    harness.put(pod_factory())
    await harness.until(lambda: "Started" in harness.reporter.reasons())
    assert "invalid signal" in repr(harness.reporter.statuses)
    assert len(repr((harness.reporter.statuses, harness.reporter.events))) < 100_000


@pytest.mark.attack("pod", "crashes the agent or blocks other pods with an unexpected exception")
@pytest.mark.looptime
@pytest.mark.parametrize(
    ("owner", "function"),
    [(admitter, "with_granted_resources"), (pod_worker, "plan"), (pod_worker.PodWorker, "run")],
)
async def test_exception_for_one_pod_becomes_its_event_while_other_pods_run(
    harness, pod_factory, monkeypatch, owner, function
):
    fail_for_bad_object(monkeypatch, owner, function)
    harness.start()
    harness.put(pod_factory(name="bad", uid="uid-bad"))
    harness.put(pod_factory())
    await harness.until(
        lambda: harness.containers() and "ProcessingFailed" in harness.reporter.reasons("v1/pods")
    )
    assert {each.key.name for each in harness.reporter.events if each.reason == "ProcessingFailed"} == {"bad"}
    if function == "run":
        failure = harness.loop_failures.history[0]
        harness.loop_failures.history.clear()
        assert "pods/default/bad" in failure.message
        assert "confidential" not in failure.message
    await harness.stop()


@pytest.mark.looptime
async def test_agent_reports_an_exception_for_a_service_as_an_event_on_its_node(harness):
    harness.start()
    harness.cache.services.subscribe(lambda _old, _new: 1 / 0)
    harness.cache.services.set(
        msgspec.convert({"metadata": {"namespace": "a", "name": "bad"}}, core_v1.Service)
    )
    (event,) = (each for each in harness.reporter.events if each.reason == "ProcessingFailed")
    assert (event.path, event.type) == ("v1/nodes", "Warning")
    assert "Service a/bad" in event.message


@pytest.mark.looptime
async def test_exception_in_image_garbage_collection_becomes_an_event_on_the_pod(
    harness, pod_factory, monkeypatch
):
    fail_for_bad_object(monkeypatch, image_garbage_collection, "image_references")
    harness.start()
    harness.put(pod_factory(name="bad", uid="uid-bad"))
    harness.put(pod_factory())
    await harness.until(harness.containers)
    await harness.assembly._image_gc.delete_unused()
    assert {each.key.name for each in harness.reporter.events if each.reason == "ProcessingFailed"} == {"bad"}


@pytest.mark.looptime
@pytest.mark.parametrize(("owner", "function"), [(stats, "_container"), (Rotation, "sweep")])
async def test_exception_for_one_container_in_a_periodic_loop_becomes_an_event_on_its_pod(
    harness, pod_factory, monkeypatch, owner, function
):
    original = getattr(owner, function)

    def failing(*arguments, **options):
        if "uid-bad" in repr(arguments[:2]):
            raise OverflowError
        return original(*arguments, **options)

    monkeypatch.setattr(owner, function, failing)
    harness.start()
    harness.put(pod_factory(name="bad", uid="uid-bad"))
    harness.put(pod_factory())
    await asyncio.sleep(60)
    assert {each.key.name for each in harness.reporter.events if each.reason == "ProcessingFailed"} == {"bad"}
