"""Contract tests for container runtimes, run against the fake runtime and real Podman.

tests/system/platforms/adapters runs the same tests against Docker.
"""

import asyncio
import gzip
import re
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path

import pytest

from edgekube.host.runtime.base import (
    ContainerEvent,
    ContainerInfo,
    ContainerNotFound,
    ContainerPhase,
    ContainerRuntime,
    ContainerRuntimeError,
    ImageNotFound,
    ImagePullError,
    InvalidContainerSpec,
    ProcessSession,
    RuntimeUnavailable,
)
from edgekube.host.runtime.image_archive import write_archive
from edgekube.host.runtime.podman.images.options import PullOptions
from edgekube.host.runtime.podman.runtime import open_runtime
from edgekube.host.runtime.spec import ContainerSecurityContext, ContainerSpec, Mount, ResourceLimits
from edgekube.testing.runtime import FakeRuntime
from tests.support import waiting
from tests.support.runtime.machine import IMAGE, PodmanMachine, make_image

RECORD = re.compile(rb"\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d\.\d+(?:Z|[+-]\d\d:\d\d) (stdout|stderr) ([FP]) (.*)")
SLEEP = ("sh", "-c", "trap 'exit 7' TERM; echo ready; sleep 1000 & wait")


@dataclass
class RuntimeHarness:
    """A runtime under test, with functions that reconnect to it and stop and start its service."""

    runtime: ContainerRuntime
    reopen: Callable[[], ContainerRuntime]
    stop_service: Callable[[], None]
    start_service: Callable[[], None]
    folder: Path
    cgroup: str
    spec_count: int = 0

    def spec(self, *command: str, **changes: object) -> ContainerSpec:
        self.spec_count += 1
        spec = ContainerSpec(
            # A runtime could take a name that has only hexadecimal digits for the start of another ID.
            name=f"k8s_{self.spec_count}",
            image=IMAGE,
            command=command or None,
            log_path=self.folder / f"c{self.spec_count}.log",
            labels={"edgekube.io/pod-uid": "uid", "number": str(self.spec_count)},
            cgroup_parent=f"{self.cgroup}/pod{self.spec_count}",
        )
        return replace(spec, **changes)  # type: ignore[arg-type]

    async def run(self, spec: ContainerSpec) -> str:
        container = await self.runtime.containers.create(spec)
        await self.runtime.containers.start(container)
        return container

    async def start_sleeper(self, **changes: object) -> tuple[str, ContainerSpec]:
        """Start a sleeping container and wait until it has installed its signal handler."""
        spec = self.spec(*SLEEP, **changes)
        container = await self.run(spec)
        await until(lambda: [text for _, _, text in records(spec.log_path)] == [b"ready"])
        return container, spec

    async def run_to_exit(self, spec: ContainerSpec) -> tuple[ContainerInfo, bytes]:
        """Run a container until it exits, and return its final state and the text of its log."""
        container = await self.run(spec)
        info = await self.phase(container, ContainerPhase.EXITED)
        return info, b"\n".join(text for _, _, text in records(spec.log_path))

    async def phase(self, container: str, phase: ContainerPhase) -> ContainerInfo:
        """Wait until the container reaches the phase, and return its state."""
        while True:
            info = await self.runtime.containers.inspect(container)
            if info.phase is phase:
                return info
            await asyncio.sleep(0.02)


def records(path: Path) -> list[tuple[bytes, bytes, bytes]]:
    """Return a log's records as (stream, tag, text). Fail if a line is not in the CRI format."""
    lines = path.read_bytes().split(b"\n") if path.exists() else [b""]
    assert lines.pop() == b""
    found = [RECORD.fullmatch(line) for line in lines]
    return [match.groups() for match in found if match is not None or pytest.fail(f"{lines}")]  # type: ignore[misc]


until = partial(waiting.until, seconds=None, interval=0.02)


async def output(session: ProcessSession) -> dict[int, bytes]:
    """Read a session until it ends, and return the output by stream number."""
    found: dict[int, bytes] = {1: b"", 2: b""}
    while (item := await session.read()) is not None:
        found[item[0]] += item[1]
    return found


async def read_until(session: ProcessSession, text: bytes) -> bytes:
    """Read from the session until `text` appears, and return everything that was read."""
    found = b""
    while text not in found:
        item = await session.read()
        assert item is not None, found
        found += item[1]
    return found


@pytest.fixture(scope="module")
def machine() -> Iterator[PodmanMachine]:
    machine = PodmanMachine()
    try:
        machine.start()
        yield machine
    finally:
        machine.close()


@pytest.fixture(params=["fake", pytest.param("podman", marks=pytest.mark.root)])
async def harness(request: pytest.FixtureRequest, tmp_path: Path) -> AsyncIterator[RuntimeHarness]:
    make = {"fake": fake_harness, "podman": podman_harness}[request.param]
    async with make(request, tmp_path) as harness:
        try:
            await harness.runtime.images.inspect(IMAGE)
        except ImageNotFound:
            await harness.runtime.images.load(make_image(tmp_path))
        yield harness


@asynccontextmanager
async def fake_harness(_request: pytest.FixtureRequest, tmp_path: Path) -> AsyncIterator[RuntimeHarness]:
    runtime = FakeRuntime()

    def service(*, down: bool) -> Callable[[], None]:
        def switch() -> None:
            runtime.machine.down = down

        return switch

    yield RuntimeHarness(
        runtime,
        lambda: FakeRuntime(runtime.machine),
        service(down=True),
        service(down=False),
        tmp_path,
        "/fake",
    )
    runtime.machine.power_off()


def podman_harness(request: pytest.FixtureRequest, tmp_path: Path):
    machine: PodmanMachine = request.getfixturevalue("machine")
    return service_harness(
        machine,
        tmp_path,
        lambda: open_runtime(machine.service.url, pulls=PullOptions(service=machine.service)),
    )


@asynccontextmanager
async def service_harness(
    machine: PodmanMachine, tmp_path: Path, connect: Callable[[], ContainerRuntime]
) -> AsyncIterator[RuntimeHarness]:
    """Provide a harness for a real runtime service, and remove all containers afterward."""
    opened: list[ContainerRuntime] = []

    def reopen() -> ContainerRuntime:
        opened.append(connect())
        return opened[-1]

    harness = RuntimeHarness(reopen(), reopen, machine.kill, machine.start, tmp_path, machine.cgroup)
    yield harness
    for info in await harness.runtime.containers.list():
        await harness.runtime.containers.remove(info.id)
    for runtime in opened:
        await runtime.close()


# --- Container lifecycle ---


async def test_a_container_is_created_started_and_stopped(harness: RuntimeHarness) -> None:
    spec = harness.spec(*SLEEP)
    container = await harness.runtime.containers.create(spec)
    created = await harness.runtime.containers.inspect(container)
    assert (created.phase, created.name, created.image, created.labels) == (
        ContainerPhase.CREATED,
        spec.name,
        IMAGE,
        spec.labels,
    )
    assert created.created_at > 0
    assert created.started_at == created.finished_at == 0
    await harness.runtime.containers.start(container)
    running = await harness.runtime.containers.inspect(container)
    assert (running.phase, running.pid > 0, running.finished_at) == (ContainerPhase.RUNNING, True, 0)
    assert running.started_at > 0
    await until(lambda: records(spec.log_path))
    await harness.runtime.containers.stop(container, grace=30)
    ended = await harness.runtime.containers.inspect(container)
    assert (ended.phase, ended.exit_code, ended.oom_killed, ended.pid) == (ContainerPhase.EXITED, 7, False, 0)
    assert ended.finished_at >= ended.started_at


async def test_container_list_and_inspect_return_the_same_state(harness: RuntimeHarness) -> None:
    container, _ = await harness.start_sleeper()
    assert list(await harness.runtime.containers.list()) == [
        await harness.runtime.containers.inspect(container)
    ]
    await harness.runtime.containers.stop(container, grace=30)
    assert list(await harness.runtime.containers.list()) == [
        await harness.runtime.containers.inspect(container)
    ]


async def test_container_list_includes_only_containers_with_a_pod_label(harness: RuntimeHarness) -> None:
    mine = await harness.runtime.containers.create(harness.spec())
    other = await harness.runtime.containers.create(harness.spec(labels={"number": "0"}))
    assert [info.id for info in await harness.runtime.containers.list()] == [mine]
    await harness.runtime.containers.remove(other)


@pytest.mark.parametrize("code", [0, 1, 42, 255])
async def test_container_exit_code_is_reported(harness: RuntimeHarness, code: int) -> None:
    info, _ = await harness.run_to_exit(harness.spec("sh", "-c", f"exit {code}"))
    assert (info.exit_code, info.oom_killed) == (code, False)


async def test_container_that_ignores_the_stop_signal_is_killed(harness: RuntimeHarness) -> None:
    container = await harness.run(harness.spec("sleep", "1000"))
    await harness.runtime.containers.stop(container, grace=0.1)
    info = await harness.runtime.containers.inspect(container)
    assert (info.phase, info.exit_code, info.oom_killed) == (ContainerPhase.EXITED, 137, False)


async def test_container_is_stopped_with_its_configured_stop_signal(harness: RuntimeHarness) -> None:
    spec = harness.spec(
        "sh", "-c", "trap 'exit 9' USR1; echo ready; sleep 1000 & wait", stop_signal="SIGUSR1"
    )
    container = await harness.run(spec)
    await until(lambda: records(spec.log_path))
    await harness.runtime.containers.stop(container, grace=30)
    assert (await harness.runtime.containers.inspect(container)).exit_code == 9


async def test_container_start_stop_and_remove_are_idempotent(harness: RuntimeHarness) -> None:
    container, _ = await harness.start_sleeper()
    before = await harness.runtime.containers.inspect(container)
    await harness.runtime.containers.start(container)
    assert await harness.runtime.containers.inspect(container) == before
    for _ in range(2):
        await harness.runtime.containers.stop(container, grace=30)
    for _ in range(2):
        await harness.runtime.containers.remove(container)
    with pytest.raises(ContainerNotFound):
        await harness.runtime.containers.inspect(container)
    with pytest.raises(ContainerNotFound):
        await harness.runtime.containers.start(container)
    with pytest.raises(ContainerNotFound):
        await harness.runtime.containers.stop(container, grace=1)


async def test_running_container_can_be_removed(harness: RuntimeHarness) -> None:
    container, _ = await harness.start_sleeper()
    await harness.runtime.containers.remove(container)
    assert list(await harness.runtime.containers.list()) == []


async def test_stopping_a_container_that_never_started_succeeds(harness: RuntimeHarness) -> None:
    container = await harness.runtime.containers.create(harness.spec())
    await harness.runtime.containers.stop(container, grace=1)
    await harness.runtime.containers.remove(container)


async def test_container_name_can_be_reused_only_if_the_old_container_never_started(
    harness: RuntimeHarness,
) -> None:
    first = await harness.runtime.containers.create(harness.spec(*SLEEP, name="same"))
    spec = harness.spec(*SLEEP, name="same")
    second = await harness.runtime.containers.create(spec)
    assert second != first
    assert [info.id for info in await harness.runtime.containers.list()] == [second]
    await harness.runtime.containers.start(second)
    with pytest.raises(InvalidContainerSpec, match="in use"):
        await harness.runtime.containers.create(spec)


async def test_creating_a_container_from_an_unknown_image_raises_image_not_found(
    harness: RuntimeHarness,
) -> None:
    with pytest.raises(ImageNotFound):
        await harness.runtime.containers.create(harness.spec(image="localhost/nosuch:1"))


async def test_new_container_runtime_client_can_manage_containers_that_are_already_running(
    harness: RuntimeHarness,
) -> None:
    container, spec = await harness.start_sleeper()
    before = await harness.runtime.containers.inspect(container)
    await harness.runtime.close()
    new_client = harness.reopen()
    assert list(await new_client.containers.list()) == [before]
    await new_client.containers.stop(container, grace=30)
    assert (await new_client.containers.inspect(container)).exit_code == 7
    assert [text for _, _, text in records(spec.log_path)] == [b"ready"]


# --- Container configuration ---


async def test_container_command_and_args_override_the_image_defaults(harness: RuntimeHarness) -> None:
    info, log = await harness.run_to_exit(harness.spec("echo", args=("a", "b c")))
    assert (info.exit_code, log) == (0, b"a b c")
    container = await harness.run(harness.spec())
    assert (await harness.runtime.containers.inspect(container)).phase is ContainerPhase.RUNNING
    info, log = await harness.run_to_exit(harness.spec(args=("echo", "args alone")))
    assert log == b"args alone"


async def test_container_command_without_args_ignores_the_image_cmd(harness: RuntimeHarness) -> None:
    info, log = await harness.run_to_exit(harness.spec("echo"))
    assert (info.exit_code, log) == (0, b"")


async def test_container_gets_the_configured_environment_user_and_hostname(harness: RuntimeHarness) -> None:
    spec = harness.spec(
        "sh",
        "-c",
        'echo "$GREETING"; id -u; id -g; hostname; echo $HOSTNAME',
        env={"GREETING": "hello there = $X"},
        security=ContainerSecurityContext(user="1234:56"),
        hostname="pod-name",
    )
    _, log = await harness.run_to_exit(spec)
    assert log == b"hello there = $X\n1234\n56\npod-name\npod-name"


async def test_container_mounts_are_writable_unless_marked_read_only(
    harness: RuntimeHarness, tmp_path: Path
) -> None:
    source = tmp_path / "volume"
    source.mkdir()
    (source / "file").write_text("content\n")
    script = "cat /data/file; touch /data/made; echo $X; touch /fixed/no"
    mounts = (
        Mount(source=str(source), target="/data"),
        Mount(source=str(source), target="/fixed", read_only=True),
    )
    info, log = await harness.run_to_exit(harness.spec("sh", "-c", script, mounts=mounts))
    assert info.exit_code == 1
    assert log.startswith(b"content\n")
    assert b"Read-only file system" in log
    assert sorted(path.name for path in source.iterdir()) == ["file", "made"]


async def test_missing_mount_source_raises_an_error_that_names_the_path(
    harness: RuntimeHarness, tmp_path: Path
) -> None:
    mounts = (Mount(source=str(tmp_path / "nowhere"), target="/data"),)
    with pytest.raises(ContainerRuntimeError, match="nowhere"):
        await harness.run(harness.spec(mounts=mounts))


async def test_container_cannot_write_to_a_read_only_root_filesystem(harness: RuntimeHarness) -> None:
    spec = harness.spec("touch", "/made", security=ContainerSecurityContext(read_only_root=True))
    info, log = await harness.run_to_exit(spec)
    assert info.exit_code == 1
    assert b"Read-only file system" in log


async def test_reported_runtime_handlers_are_accepted(harness: RuntimeHarness) -> None:
    handlers = (await harness.runtime.info()).handlers
    assert handlers
    for handler in handlers:
        await harness.runtime.inspect_handler(handler)
        await harness.runtime.containers.create(harness.spec(handler=handler))


async def test_container_with_an_unknown_runtime_handler_is_rejected(harness: RuntimeHarness) -> None:
    with pytest.raises(InvalidContainerSpec, match='no runtime for "nosuch" is configured'):
        await harness.runtime.containers.create(harness.spec(handler="nosuch"))
    with pytest.raises(InvalidContainerSpec, match='no runtime for "nosuch" is configured'):
        await harness.runtime.inspect_handler("nosuch")
    assert list(await harness.runtime.containers.list()) == []


async def test_resource_limits_of_a_running_container_can_be_updated(harness: RuntimeHarness) -> None:
    script = "trap 'exit 7' TERM; echo ready; read x; tail -c 64m /dev/zero"
    spec = harness.spec(
        "sh", "-c", script, stdin=True, limits=ResourceLimits(memory=256 << 20, cpu_quota=50_000)
    )
    container = await harness.run(spec)
    await until(lambda: records(spec.log_path))
    before = await harness.runtime.containers.inspect(container)
    await harness.runtime.containers.update(
        container, ResourceLimits(memory=512 << 20, cpu_shares=100, cpu_quota=100_000)
    )
    await harness.runtime.containers.update(container, ResourceLimits(memory=16 << 20))
    assert await harness.runtime.containers.inspect(container) == before
    session = await harness.runtime.sessions.attach(container, stdin=True, tty=False)
    await session.write(b"go\n")
    info = await harness.phase(container, ContainerPhase.EXITED)
    assert info.oom_killed
    await session.close()
    with pytest.raises(ContainerNotFound):
        await harness.runtime.containers.update("nobody", ResourceLimits(memory=32 << 20))


async def test_container_that_exceeds_its_memory_limit_is_reported_as_oom_killed(
    harness: RuntimeHarness,
) -> None:
    events = await start_listener(harness)
    spec = harness.spec("tail", "-c", "64m", "/dev/zero", limits=ResourceLimits(memory=16 << 20))
    info, _ = await harness.run_to_exit(spec)
    assert (info.exit_code, info.oom_killed) == (137, True)
    assert [i.oom_killed for i in await harness.runtime.containers.list() if i.id == info.id] == [True]
    await until(lambda: [e.action for e in events.of(info.id)] == ["created", "started", "oom", "died"])
    await events.stop()
    # The OOM kill is still reported after an agent restart.
    await harness.runtime.close()
    new_client = harness.reopen()
    assert (await new_client.containers.inspect(info.id)).oom_killed


async def test_container_stats_include_only_running_containers(harness: RuntimeHarness) -> None:
    container, _ = await harness.start_sleeper()
    await harness.runtime.containers.create(harness.spec())
    [usage] = await harness.runtime.containers.stats()
    assert usage.id == container
    assert usage.memory_bytes >= usage.working_set_bytes > 0
    assert usage.cpu_ns > 0
    assert usage.pids > 0


async def test_writable_layer_size_reflects_the_data_that_a_container_wrote(harness: RuntimeHarness) -> None:
    unstarted = await harness.runtime.containers.create(harness.spec())
    info, _ = await harness.run_to_exit(harness.spec("sh", "-c", "head -c 3000000 /dev/zero > /big"))
    sizes = await harness.runtime.containers.writable_layer_sizes()
    assert set(sizes) == {unstarted, info.id}
    assert sizes[unstarted] < 1_000_000
    if harness.reopen().__class__.__name__ != "FakeRuntime":  # Fake containers have no disk.
        assert sizes[info.id] >= 3_000_000


# --- Logs ---------------------------------------------------------------------------------------


async def test_container_logs_are_written_in_cri_format(harness: RuntimeHarness) -> None:
    spec = harness.spec("sh", "-c", "echo out; echo err >&2; echo -n no end")
    await harness.run_to_exit(spec)
    found = records(spec.log_path)
    assert [record for record in found if record[0] == b"stderr"] == [(b"stderr", b"F", b"err")]
    whole, rest = [record for record in found if record[0] == b"stdout"]
    assert whole == (b"stdout", b"F", b"out")
    assert rest[2] == b"no end"


async def test_reopening_a_container_log_after_rotation_loses_no_lines(harness: RuntimeHarness) -> None:
    spec = harness.spec("cat", stdin=True)
    container = await harness.run(spec)
    session = await harness.runtime.sessions.attach(container, stdin=True, tty=False)
    old = spec.log_path.with_suffix(".old")
    for number in range(20):
        await session.write(b"line %d\n" % number)
        await read_until(session, b"line %d\n" % number)
        if number == 9:
            spec.log_path.rename(old)
            await harness.runtime.sessions.reopen_log(container)
            assert spec.log_path.exists()
    await session.close()
    await until(lambda: len(records(old) + records(spec.log_path)) >= 20)
    expected = [b"line %d" % number for number in range(20)]
    assert [text for _, _, text in records(old) + records(spec.log_path)] == expected
    assert records(spec.log_path)


async def test_log_of_an_exited_container_cannot_be_reopened(harness: RuntimeHarness) -> None:
    info, _ = await harness.run_to_exit(harness.spec("true"))
    with pytest.raises(ContainerRuntimeError):
        await harness.runtime.sessions.reopen_log(info.id)


# --- Sessions -----------------------------------------------------------------------------------


async def test_exec_returns_stdout_stderr_and_the_exit_code(harness: RuntimeHarness) -> None:
    container, spec = await harness.start_sleeper()
    command = ["sh", "-c", "echo out; echo err >&2; exit 3"]
    session = await harness.runtime.sessions.exec(container, command, stdin=False, tty=False)
    assert await output(session) == {1: b"out\n", 2: b"err\n"}
    assert await session.read() is None
    assert await session.wait() == 3
    await session.close()
    assert [text for _, _, text in records(spec.log_path)] == [b"ready"]


async def test_exec_sync_returns_the_exit_code_and_truncates_long_output(harness: RuntimeHarness) -> None:
    container, _ = await harness.start_sleeper()
    execute = harness.runtime.sessions.exec_sync
    result = await execute(container, ["sh", "-c", "echo out; cat; echo err >&2; exit 3"])
    assert (result.exit_code, sorted(result.output.split())) == (3, [b"err", b"out"])
    result = await execute(container, ["echo", "x" * 100_000])
    assert (result.exit_code, result.output) == (0, b"x" * 10240)
    assert (await execute(container, ["nosuch"])).exit_code != 0
    with pytest.raises(ContainerNotFound):
        await execute("nosuch", ["true"])


async def test_exec_passes_stdin_to_the_process_until_eof(harness: RuntimeHarness) -> None:
    container, _ = await harness.start_sleeper()
    session = await harness.runtime.sessions.exec(
        container, ["sh", "-c", "cat; exit 4"], stdin=True, tty=False
    )
    data = b"x" * 999 + b"\n"
    for _ in range(300):
        await session.write(data)
    await session.write(b"")
    assert (await output(session))[1] == data * 300
    assert await session.wait() == 4
    await session.close()


async def test_exec_terminal_can_be_resized(harness: RuntimeHarness) -> None:
    container, _ = await harness.start_sleeper()
    session = await harness.runtime.sessions.exec(
        container, ["sh", "-c", "echo begin; read x; stty size; exit 5"], stdin=True, tty=True
    )
    await read_until(session, b"begin\r\n")
    await session.resize(120, 40)
    await session.write(b"\n")
    assert b"40 120\r\n" in (await output(session))[1]
    assert await session.wait() == 5
    await session.close()


async def test_exec_wait_returns_the_exit_code_without_reading_the_output(harness: RuntimeHarness) -> None:
    container, _ = await harness.start_sleeper()
    session = await harness.runtime.sessions.exec(container, ["false"], stdin=False, tty=False)
    assert await session.wait() == 1
    await session.close()


async def test_exec_and_attach_fail_if_the_container_is_missing_or_has_exited(
    harness: RuntimeHarness,
) -> None:
    with pytest.raises(ContainerNotFound):
        await harness.runtime.sessions.exec("nosuch", ["true"], stdin=False, tty=False)
    ended, _ = await harness.run_to_exit(harness.spec("true"))
    with pytest.raises(ContainerRuntimeError):
        await harness.runtime.sessions.exec(ended.id, ["true"], stdin=False, tty=False)
    with pytest.raises(ContainerRuntimeError):
        await harness.runtime.sessions.attach(ended.id, stdin=False, tty=False)


async def test_closing_an_exec_session_keeps_the_container_running(harness: RuntimeHarness) -> None:
    container, _ = await harness.start_sleeper()
    session = await harness.runtime.sessions.exec(container, ["sleep", "1000"], stdin=False, tty=False)
    await session.close()
    assert (await harness.runtime.containers.inspect(container)).phase is ContainerPhase.RUNNING


async def test_attach_connects_to_stdin_and_stdout_of_the_container_main_process(
    harness: RuntimeHarness,
) -> None:
    spec = harness.spec("sh", "-c", "read x; echo got $x; exit 6", stdin=True, stdin_once=True)
    container = await harness.run(spec)
    session = await harness.runtime.sessions.attach(container, stdin=True, tty=False)
    await session.write(b"word\n")
    assert (await output(session))[1] == b"got word\n"
    assert await session.wait() == 0
    await session.close()
    assert (await harness.phase(container, ContainerPhase.EXITED)).exit_code == 6
    assert [text for _, _, text in records(spec.log_path)] == [b"got word"]


async def test_closing_stdin_of_a_stdin_once_container_sends_eof_to_its_process(
    harness: RuntimeHarness,
) -> None:
    container = await harness.run(harness.spec("sh", "-c", "cat; exit 2", stdin=True, stdin_once=True))
    session = await harness.runtime.sessions.attach(container, stdin=True, tty=False)
    await session.write(b"all\n")
    await session.write(b"")
    assert (await output(session))[1] == b"all\n"
    assert (await harness.phase(container, ContainerPhase.EXITED)).exit_code == 2
    await session.close()


async def test_closing_an_output_only_attach_session_keeps_container_stdin_open(
    harness: RuntimeHarness,
) -> None:
    container = await harness.run(harness.spec("sh", "-c", "cat; exit 2", stdin=True, stdin_once=True))
    session = await harness.runtime.sessions.attach(container, stdin=True, tty=False)
    listener = await harness.runtime.sessions.attach(container, stdin=False, tty=False)
    await session.write(b"one\n")
    await read_until(listener, b"one\n")
    await listener.close()
    # Podman only notices that a client has disconnected when it has output to send.
    for number in range(20):
        await session.write(b"%d\n" % number)
        await read_until(session, b"%d\n" % number)
        await asyncio.sleep(0.005)
    await session.write(b"")
    assert (await harness.phase(container, ContainerPhase.EXITED)).exit_code == 2
    await session.close()


async def test_container_stdin_stays_open_across_attach_sessions_without_stdin_once(
    harness: RuntimeHarness,
) -> None:
    spec = harness.spec("cat", stdin=True)
    container = await harness.run(spec)
    for name, half_closed in (("one", True), ("two", False)):
        session = await harness.runtime.sessions.attach(container, stdin=True, tty=False)
        await session.write(name.encode() + b"\n")
        await read_until(session, name.encode())
        if half_closed:
            await session.write(b"")
        await session.close()
    # Stdin also survives a restart of the runtime service and a new client.
    harness.stop_service()
    harness.start_service()
    new_client = harness.reopen()
    listener = await new_client.sessions.attach(container, stdin=False, tty=False)
    session = await new_client.sessions.attach(container, stdin=True, tty=False)
    await session.write(b"three\n")
    await read_until(listener, b"three\n")
    await listener.close()
    await session.write(b"four\n")
    await read_until(session, b"four\n")
    await session.close()
    assert (await new_client.containers.inspect(container)).phase is ContainerPhase.RUNNING
    await until(lambda: len(records(spec.log_path)) >= 4)
    assert [text for _, _, text in records(spec.log_path)] == [b"one", b"two", b"three", b"four"]


# --- Events -------------------------------------------------------------------------------------


@dataclass
class Listener:
    """Collects container events in a background task."""

    events: list[ContainerEvent]
    task: "asyncio.Task[None]"

    def of(self, container: str) -> Sequence[ContainerEvent]:
        if self.task.done():
            self.task.result()
        return [event for event in self.events if event.id == container]

    async def stop(self) -> None:
        self.task.cancel()
        with suppress(asyncio.CancelledError):
            await self.task


async def start_listener(harness: RuntimeHarness) -> Listener:
    """Return an event listener that is known to be subscribed.

    The function creates and removes containers until the first event arrives.
    """
    events: list[ContainerEvent] = []

    async def collect() -> None:
        async for event in harness.runtime.containers.events():
            events.append(event)  # noqa: PERF401 - tests read the list while it grows

    listener = Listener(events, asyncio.create_task(collect()))
    while not events:
        await harness.runtime.containers.remove(await harness.runtime.containers.create(harness.spec()))
        await asyncio.sleep(0.05)
    return listener


async def test_runtime_emits_created_started_died_and_removed_events_in_order(
    harness: RuntimeHarness,
) -> None:
    events = await start_listener(harness)
    container, spec = await harness.start_sleeper()
    await harness.runtime.containers.stop(container, grace=30)
    await harness.runtime.containers.remove(container)
    await until(lambda: len(events.of(container)) >= 4)
    assert [event.action for event in events.of(container)] == ["created", "started", "died", "removed"]
    assert all(event.labels == spec.labels for event in events.of(container))
    await events.stop()


# --- Images -------------------------------------------------------------------------------------


async def test_images_are_loaded_inspected_listed_and_removed(
    harness: RuntimeHarness, tmp_path: Path
) -> None:
    name = "localhost/other:2"
    write_archive(tmp_path / "other.tar", name, files={"file": b"x"}, command=("sh",))
    assert await harness.runtime.images.load(tmp_path / "other.tar") == (name,)
    info = await harness.runtime.images.inspect(name)
    assert info.names == (name,)
    assert info.size > 0
    if (await harness.runtime.info()).name != "docker":  # Docker only has digests for images from a registry.
        assert info.digests[0].startswith("localhost/other@sha256:")
    assert await harness.runtime.images.inspect(info.id) == info
    assert info.id in [image.id for image in await harness.runtime.images.list()]
    for _ in range(2):
        await harness.runtime.images.remove(name)
    with pytest.raises(ImageNotFound):
        await harness.runtime.images.inspect(name)


async def test_short_image_name_in_an_archive_is_expanded_to_a_docker_hub_name(
    harness: RuntimeHarness, tmp_path: Path
) -> None:
    name = "docker.io/library/short:1"
    write_archive(tmp_path / "short.tar", "short:1", files={"file": b"short"}, command=("sh",))
    assert await harness.runtime.images.load(tmp_path / "short.tar") == (name,)
    assert (await harness.runtime.images.inspect(name)).names == (name,)
    await harness.runtime.images.remove(name)


async def test_untagging_an_image_removes_its_name_and_keeps_containers_running(
    harness: RuntimeHarness, tmp_path: Path
) -> None:
    container, _ = await harness.start_sleeper()
    try:
        for _ in range(2):
            await harness.runtime.images.untag(IMAGE)
        with pytest.raises(ImageNotFound):
            await harness.runtime.images.inspect(IMAGE)
        assert (await harness.runtime.containers.inspect(container)).phase is ContainerPhase.RUNNING
    finally:
        await harness.runtime.images.load(make_image(tmp_path))


async def test_gzip_compressed_image_archive_can_be_loaded(harness: RuntimeHarness, tmp_path: Path) -> None:
    write_archive(tmp_path / "other.tar", "localhost/other:3", files={"file": b"x"}, command=("sh",))
    (tmp_path / "other.tar.gz").write_bytes(gzip.compress((tmp_path / "other.tar").read_bytes()))
    assert await harness.runtime.images.load(tmp_path / "other.tar.gz") == ("localhost/other:3",)
    await harness.runtime.images.remove("localhost/other:3")


async def test_an_image_in_use_is_not_removed(harness: RuntimeHarness) -> None:
    await harness.runtime.containers.create(harness.spec())
    with pytest.raises(ContainerRuntimeError):
        await harness.runtime.images.remove(IMAGE)
    assert (await harness.runtime.images.inspect(IMAGE)).names == (IMAGE,)


async def test_loading_a_corrupted_or_missing_image_archive_fails(
    harness: RuntimeHarness, tmp_path: Path
) -> None:
    (tmp_path / "broken.tar").write_bytes(b"not a tar")
    (tmp_path / "long.tar").write_bytes(b"not a tar" * 1_000_000)
    (tmp_path / "cut.tar.gz").write_bytes(gzip.compress(make_image(tmp_path).read_bytes())[:-100])
    for name in ("broken.tar", "long.tar", "cut.tar.gz", "missing.tar"):
        with pytest.raises(ContainerRuntimeError):
            await harness.runtime.images.load(tmp_path / name)


async def test_failed_image_pull_reports_the_cause(harness: RuntimeHarness) -> None:
    with pytest.raises(ImagePullError, match="connection refused"):
        await harness.runtime.images.pull("127.0.0.1:1/nosuch:1")


# --- Runtime service failures ---


async def test_containers_keep_running_while_the_runtime_service_is_down(harness: RuntimeHarness) -> None:
    events = await start_listener(harness)
    container, _ = await harness.start_sleeper()
    before = await harness.runtime.containers.inspect(container)
    harness.stop_service()
    try:
        with pytest.raises(RuntimeUnavailable):
            await harness.runtime.containers.list()
        with pytest.raises(RuntimeUnavailable):
            await harness.runtime.info()
        with pytest.raises(RuntimeUnavailable):
            await harness.runtime.images.pull(IMAGE)
        with pytest.raises(RuntimeUnavailable):
            await events.task
    finally:
        harness.start_service()
    assert await harness.runtime.containers.inspect(container) == before
    await harness.runtime.containers.stop(container, grace=30)
    assert (await harness.runtime.containers.inspect(container)).exit_code == 7


async def test_runtime_info_reports_name_and_version(harness: RuntimeHarness) -> None:
    info = await harness.runtime.info()
    assert info.name in {"docker", "fake", "podman"}
    assert re.match(r"\d+\.\d+", info.version)
