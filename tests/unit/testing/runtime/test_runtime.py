"""Tests the features that the fake container runtime offers to other tests."""

import asyncio
from pathlib import Path

import pytest

from edgekube.host.runtime.base import ContainerPhase, ImagePullError, InvalidContainerSpec
from edgekube.host.runtime.spec import ContainerSpec
from edgekube.testing.runtime import FakeMachine, FakeRuntime


@pytest.fixture
async def runtime():
    runtime = FakeRuntime()
    yield runtime
    runtime.machine.power_off()


def spec(tmp_path: Path, image: str, *command: str, **changes) -> ContainerSpec:
    return ContainerSpec(
        name="c",
        image=image,
        command=command or None,
        log_path=tmp_path / "log",
        labels={"edgekube.io/pod-uid": "u"},
        **changes,
    )


async def start_container(runtime: FakeRuntime, container_spec: ContainerSpec) -> str:
    await runtime.images.pull(container_spec.image)
    container = await runtime.containers.create(container_spec)
    await runtime.containers.start(container)
    return container


async def wait_for_exit(runtime: FakeRuntime, container: str):
    while (info := await runtime.containers.inspect(container)).phase is not ContainerPhase.EXITED:
        await asyncio.sleep(0)
    return info


async def test_fake_image_name_determines_the_container_exit_code(runtime, tmp_path):
    assert (
        await wait_for_exit(runtime, await start_container(runtime, spec(tmp_path, "fake/exit:3")))
    ).exit_code == 3


@pytest.mark.parametrize(
    ("image", "code"), [("fake/sleep", 0), ("fake/stubborn", 137), ("docker.io/nginx", 0)]
)
async def test_fake_container_stops_gracefully_unless_its_image_ignores_the_signal(
    runtime, tmp_path, image, code
):
    container = await start_container(runtime, spec(tmp_path, image))
    await runtime.containers.stop(container, grace=0.05)
    assert (await runtime.containers.inspect(container)).exit_code == code


@pytest.mark.looptime
async def test_fake_runtime_supports_virtual_time(tmp_path):
    loop = asyncio.get_running_loop()
    runtime = FakeRuntime(FakeMachine(now=loop.time))
    container = await start_container(runtime, spec(tmp_path, "any", "sleep", "86400"))
    await asyncio.sleep(86401)
    info = await runtime.containers.inspect(container)
    assert (info.exit_code, info.finished_at - info.started_at) == (0, 86400)


async def test_fake_runtime_injects_one_time_create_failures_and_pull_errors(runtime, tmp_path):
    runtime.machine.fail("create", InvalidContainerSpec("no"))
    await runtime.images.pull("fake/sleep")
    with pytest.raises(InvalidContainerSpec, match="no"):
        await runtime.containers.create(spec(tmp_path, "fake/sleep"))
    await runtime.containers.create(spec(tmp_path, "fake/sleep"))
    runtime.machine.pull_errors["example.org/x:1"] = "denied"
    with pytest.raises(ImagePullError, match="denied"):
        await runtime.images.pull("example.org/x:1")
    assert runtime.machine.pulls == ["fake/sleep", "example.org/x:1"]


async def test_fake_runtime_executes_custom_programs(runtime, tmp_path):
    async def probe(process, args, channel):
        process.emit(channel, b"probed " + args[0].encode())
        return 9

    runtime.machine.programs["probe"] = probe
    container = await start_container(runtime, spec(tmp_path, "fake/sleep"))
    session = await runtime.sessions.exec(container, ["probe", "it"], stdin=False, tty=False)
    assert await session.read() == (1, b"probed it")
    assert await session.wait() == 9


async def test_fake_runtime_simulates_oom_kill_and_container_exit(runtime, tmp_path):
    container = await start_container(runtime, spec(tmp_path, "fake/sleep"))
    runtime.machine.oom_kill(container)
    info = await wait_for_exit(runtime, container)
    assert (info.exit_code, info.oom_killed) == (137, True)
    await runtime.containers.start(container)
    runtime.machine.end(container, 5)
    info = await wait_for_exit(runtime, container)
    assert (info.exit_code, info.oom_killed) == (5, False)


async def test_fake_exec_session_is_killed_when_its_container_stops(runtime, tmp_path):
    container = await start_container(runtime, spec(tmp_path, "fake/sleep"))
    session = await runtime.sessions.exec(container, ["sleep", "infinity"], stdin=False, tty=False)
    await runtime.containers.stop(container, grace=1)
    assert await session.wait() == 137
