"""Test that ephemeral containers join a running pod, see their target's processes and run once."""

import asyncio

import msgspec
import pytest

from edgekube.api.types import core_v1
from edgekube.host.runtime.base import ContainerPhase
from edgekube.protocol.base import STDIN, STDOUT, StreamRequest
from tests.support.kubelet.streams import Pipe

pytestmark = pytest.mark.looptime


def with_ephemeral_containers(pod, *containers):
    found = tuple(
        msgspec.convert({"image": "fake/sleep", **v}, core_v1.EphemeralContainer) for v in containers
    )
    return msgspec.structs.replace(pod, spec=msgspec.structs.replace(pod.spec, ephemeral_containers=found))


async def run_pod(harness, pod):
    harness.start()
    harness.put(pod)
    await harness.until(lambda: harness.reporter.statuses and harness.reporter.last().phase == "Running")


def ephemeral_status(harness):
    found = harness.reporter.statuses.get("uid-web")
    return (
        found[-1].ephemeral_container_statuses[0]
        if found and found[-1].ephemeral_container_statuses
        else None
    )


async def test_ephemeral_container_starts_in_running_pod(harness, pod_factory):
    await run_pod(harness, pod_factory())
    (main,) = harness.containers()
    harness.put(
        with_ephemeral_containers(
            pod_factory(), {"name": "debugger", "targetContainerName": "main", "stdin": True, "tty": True}
        )
    )
    await harness.until(lambda: (status := ephemeral_status(harness)) and status.state.running)
    status = ephemeral_status(harness)
    assert (status.name, status.restart_count, status.ready, status.started) == ("debugger", 0, False, None)
    (debugger,) = harness.containers(name="debugger")
    spec = harness.machine.containers[debugger.id].spec
    assert (spec.pid_of, spec.stdin, spec.tty) == (main.id, True, True)
    assert harness.reporter.last().container_statuses[0].container_id.endswith(main.id), (
        "the existing containers must keep running"
    )
    event = next(e for e in harness.reporter.events if e.field_path == "spec.ephemeralContainers{debugger}")
    assert event.reason == "Pulling"
    assert all(c.status == "True" for c in harness.reporter.last().conditions)


async def test_exited_ephemeral_container_is_reported_and_never_restarted(harness, pod_factory):
    pod = with_ephemeral_containers(pod_factory(), {"name": "debugger", "image": "fake/exit:3"})
    await run_pod(harness, pod)
    await harness.until(lambda: ephemeral_status(harness).state.terminated)
    assert ephemeral_status(harness).state.terminated.exit_code == 3
    await harness.stop()
    harness.start()
    harness.put(
        msgspec.structs.replace(pod, spec=msgspec.structs.replace(pod.spec, active_deadline_seconds=9999))
    )
    await asyncio.sleep(700)
    assert len(harness.containers(name="debugger")) == 1
    assert harness.reporter.last().phase == "Running"


async def test_ephemeral_container_waits_for_its_target_container(harness, pod_factory):
    spec = {"initContainers": [{"name": "init", "command": ["sh", "-c", "sleep 30"]}]}
    harness.start()
    harness.put(
        with_ephemeral_containers(pod_factory(spec), {"name": "debugger", "targetContainerName": "main"})
    )
    await harness.until(lambda: (status := ephemeral_status(harness)) and status.state.waiting.message)
    waiting = ephemeral_status(harness).state.waiting
    assert (waiting.reason, waiting.message) == (
        "CreateContainerConfigError",
        "unable to find target container main",
    )
    assert harness.containers(name="init")[0].phase is ContainerPhase.RUNNING
    await harness.until(lambda: ephemeral_status(harness).state.running, seconds=90)


async def test_ephemeral_container_does_not_wait_for_init_containers(harness, pod_factory):
    spec = {"initContainers": [{"name": "init", "image": "fake/exit:1"}]}
    harness.start()
    harness.put(with_ephemeral_containers(pod_factory(spec), {"name": "debugger", "targetContainerName": ""}))
    await harness.until(lambda: (status := ephemeral_status(harness)) and status.state.running)
    assert harness.reporter.last().phase == "Pending"


async def test_ephemeral_containers_are_stopped_when_pod_finishes(harness, pod_factory):
    main = {"name": "main", "command": ["sh", "-c", "sleep 20"]}
    await run_pod(
        harness,
        with_ephemeral_containers(
            pod_factory({"restartPolicy": "Never", "containers": [main]}), {"name": "debugger"}
        ),
    )
    await harness.until(lambda: harness.reporter.last().phase == "Succeeded")
    assert harness.containers(name="debugger")[0].phase is ContainerPhase.EXITED


async def test_attach_reaches_ephemeral_container(harness, pod_factory):
    script = ["sh", "-c", "read line; echo got $line"]
    await run_pod(
        harness,
        with_ephemeral_containers(pod_factory(), {"name": "debugger", "command": script, "stdin": True}),
    )
    await harness.until(lambda: ephemeral_status(harness).state.running)
    pipe = Pipe()
    pipe.inbox.put_nowait((STDIN, b"hello\n"))
    request = StreamRequest(
        kind="attach", namespace="default", pod="web", uid="uid-web", container="debugger", stdin=True
    )
    await harness.kubelet.stream_handler(request, pipe)
    assert pipe.of(STDOUT) == b"got hello\n"
