"""Runs the container runtime contract tests with runc and gVisor, each selected by a handler of podman."""

import asyncio
from functools import partial
from pathlib import Path

import pytest

from edgekube.agent.joining.node_cleanup import terminate_pods
from edgekube.agent.kubelet.containers.freeze import Freezer
from edgekube.host.runtime.base import HANDLER_LABEL, POD_UID_LABEL, ContainerPhase, InvalidContainerSpec
from edgekube.host.runtime.podman.images.options import PullOptions
from edgekube.host.runtime.podman.runtime import open_runtime
from edgekube.host.runtime.spec import ContainerSecurityContext, ResourceLimits
from tests.contract.test_runtime import *  # noqa: F403 - runs the contract tests here
from tests.contract.test_runtime import read_until, records, service_harness, until
from tests.support.runtime.machine import make_image
from tests.system.platforms.adapters.dockerd import PROGRAMS

HANDLERS = {"runc": f"{PROGRAMS}/sbin/runc", "gvisor": f"{PROGRAMS}/bin/runsc"}
GVISOR_DIFFERENCES = {
    "test_container_that_ignores_the_stop_signal_is_killed": "SIGTERM also terminates PID 1",
    "test_resource_limits_of_a_running_container_can_be_updated": "a resize is refused",
}


@pytest.fixture(params=HANDLERS)
def handler(request):
    if request.param == "gvisor" and (reason := GVISOR_DIFFERENCES.get(request.node.originalname)):
        request.applymarker(pytest.mark.xfail(reason=reason, strict=True))
    return request.param


@pytest.fixture
async def harness(machine, handler, tmp_path):
    service = machine.service
    connect = partial(open_runtime, service.url, handlers=HANDLERS, pulls=PullOptions(service=service))
    async with service_harness(machine, tmp_path, connect) as harness:
        await harness.runtime.images.load(make_image(tmp_path))
        labels = {POD_UID_LABEL: "uid", HANDLER_LABEL: handler, "number": "1"}
        harness.spec = partial(harness.spec, handler=handler, labels=labels)
        yield harness


async def test_exec_terminal_can_be_resized(harness):
    """Replace the contract test, because runc can relay later input before it relays the new size."""
    container, _ = await harness.start_sleeper()
    command = ["sh", "-c", "echo begin; while sleep 0.1; do stty size; done"]
    session = await harness.runtime.sessions.exec(container, command, stdin=True, tty=True)
    await read_until(session, b"begin")
    await session.resize(120, 40)
    await read_until(session, b"40 120")
    await harness.runtime.containers.stop(container, grace=0)
    await session.wait()
    await session.close()


async def test_canceled_probe_does_not_stay_in_the_container(harness):
    container, _ = await harness.start_sleeper()
    run = partial(harness.runtime.sessions.exec_sync, container)
    probe = asyncio.create_task(run(["sleep", "777"]))
    while b"sleep 777" not in (await run(["ps"])).output:
        assert not probe.done()
    probe.cancel()
    await asyncio.wait([probe])
    assert b"sleep 777" not in (await run(["ps"])).output


@pytest.mark.parametrize(("handler", "added"), [("runc", ("CHOWN",)), ("gvisor", ())])
async def test_user_other_than_root_has_no_capabilities(harness, added):
    container, _ = await harness.start_sleeper(security=ContainerSecurityContext(user="1000", cap_add=added))
    command = ["busybox", "grep", "-h", "CapEff", "/proc/1/status", "/proc/self/status"]
    result = await harness.runtime.sessions.exec_sync(container, command)
    assert result.output == b"CapEff:\t0000000000000000\n" * 2


async def test_memory_limit_is_enforced_and_reported(harness):
    info, _ = await harness.run_to_exit(
        harness.spec("tail", "/dev/zero", limits=ResourceLimits(memory=64 << 20))
    )
    assert info.oom_killed


async def test_frozen_container_pauses_and_continues(harness):
    spec = harness.spec("sh", "-c", "while :; do echo tick; sleep 0.02; done")
    await harness.run(spec)
    await until(lambda: records(spec.log_path))
    async with Freezer(Path("/sys/fs/cgroup")).frozen([spec.cgroup_parent], limit_seconds=30):
        await asyncio.sleep(0.5)
        count = len(records(spec.log_path))
        await asyncio.sleep(0.5)
        assert len(records(spec.log_path)) == count
    await until(lambda: len(records(spec.log_path)) > count)


async def test_app_can_save_its_files_when_all_pods_are_terminated(harness):
    script = "trap 'sleep 1; touch /saved && exit 7' TERM; echo ready; sleep 1000 & wait"
    spec = harness.spec("sh", "-c", script)
    container = await harness.run(spec)
    await until(lambda: records(spec.log_path))
    terminate_pods(spec.cgroup_parent, seconds=10)
    assert (await harness.phase(container, ContainerPhase.EXITED)).exit_code == 7


@pytest.mark.parametrize("handler", ["gvisor"])
async def test_gvisor_container_cannot_share_a_pid_namespace(harness):
    assert (await harness.runtime.inspect_handler("gvisor")).is_gvisor
    container, _ = await harness.start_sleeper()
    with pytest.raises(InvalidContainerSpec, match="shareProcessNamespace"):
        await harness.run(harness.spec(pid_of=container))
