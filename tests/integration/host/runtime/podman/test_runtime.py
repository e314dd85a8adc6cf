"""Test behavior that requires real Podman: limits, namespaces, and service hangs and crashes.

One test checks the results against Podman's own Python client.
"""

import asyncio
import os
import signal
import subprocess
import sys
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from pathlib import Path

import pytest
from podman import PodmanClient

from edgekube.host.runtime.base import (
    ContainerInfo,
    ContainerPhase,
    ImageNotFound,
    InvalidContainerSpec,
    RuntimeUnavailable,
)
from edgekube.host.runtime.cgroups import Cgroups
from edgekube.host.runtime.image_archive import write_archive
from edgekube.host.runtime.podman.client import ApiRequest
from edgekube.host.runtime.podman.images.worker import run_in_worker
from edgekube.host.runtime.podman.runtime import open_runtime
from edgekube.host.runtime.podman.service import PodmanService, ServicePaths
from edgekube.host.runtime.spec import ContainerSecurityContext, Device, ResourceLimits
from tests.support.runtime.machine import IMAGE, PodmanMachine, make_image, service_pid
from tests.support.runtime.podman_node import SLEEP, Node, node, text, wait_for_exit
from tests.support.waiting import until

__all__ = ["node"]

pytestmark = pytest.mark.root


async def inspect_container(url: str, container: str) -> ContainerInfo:
    runtime = open_runtime(url)
    try:
        return await runtime.containers.inspect(container)
    finally:
        await runtime.close()


# Limits and isolation.


@pytest.mark.attack("pod", "accesses the node's files or devices through its image")
async def test_image_root_file_system_is_mounted_nodev(node):
    """Podman opens an image's /etc/passwd outside the container's cgroup."""
    container, _ = await node.run(*SLEEP)
    root = node.machine.podman("inspect", "--format", "{{.GraphDriver.Data.MergedDir}}", container).strip()
    assert os.statvfs(f"/proc/{node.machine.pid1}/root{os.path.realpath(root)}").f_flag & os.ST_NODEV


async def test_exit_of_a_container_syncs_neither_the_disk_nor_its_log(node):
    _, options = await node.run_to_exit("sh", "-c", "cat /proc/mounts | head -n 1")
    assert "volatile" in options
    container, _ = await node.run(*SLEEP)
    (conmon,) = (argv for argv in command_lines() if argv[0].endswith("conmon") and container in argv)
    assert "--no-sync-log" in conmon


async def test_process_of_a_container_runs_only_after_the_work_that_must_precede_it(node):
    containers = open_runtime(node.machine.paths.url.partition("&data=")[0]).containers
    container = await containers.create(node.spec(*SLEEP))

    async def wait_until_initialized():
        while node.machine.podman("inspect", "--format={{.State.Status}}", container) == "created\n":
            await asyncio.sleep(0.02)
        phases.append((await containers.inspect(container)).phase)

    phases = []
    await containers.start(container, before_run=wait_until_initialized)
    phases.append((await containers.inspect(container)).phase)
    assert phases == [ContainerPhase.CREATED, ContainerPhase.RUNNING]


async def test_container_limits_are_applied_to_cgroup(node):
    limits = ResourceLimits(memory=32 << 20, cpu_shares=512, cpu_quota=20_000, pids=17, oom_score_adj=500)
    container, spec = await node.run(*SLEEP, limits=limits)
    cgroup = f"{spec.cgroup_parent.lstrip('/')}/libpod-{container}"
    root = Path("/sys/fs/cgroup")
    v1 = {
        f"memory/{cgroup}/memory.limit_in_bytes": str(32 << 20),
        f"memory/{cgroup}/memory.memsw.limit_in_bytes": str(32 << 20),
        f"cpu/{cgroup}/cpu.shares": "512",
        f"cpu/{cgroup}/cpu.cfs_quota_us": "20000",
        f"pids/{cgroup}/pids.max": "17",
    }
    v2 = {
        f"{cgroup}/memory.max": str(32 << 20),
        f"{cgroup}/memory.swap.max": "0",
        f"{cgroup}/cpu.max": "20000 100000",
        f"{cgroup}/pids.max": "17",
    }
    expected = v2 if (root / "cgroup.controllers").exists() else v1
    assert {name: (root / name).read_text().strip() for name in expected} == expected
    session = await node.runtime.sessions.exec(
        container, ["cat", "/proc/1/oom_score_adj"], stdin=False, tty=False
    )
    assert await session.read() == (1, b"500\n")
    await session.close()


@pytest.mark.parametrize("through_podman", [False, True])
async def test_updated_container_limits_are_applied_to_cgroup(node, through_podman):
    runtime = open_runtime(node.machine.paths.url if through_podman else node.machine.service.url)
    container, spec = await node.run(
        *SLEEP, limits=ResourceLimits(memory=32 << 20, cpu_shares=512, cpu_quota=20_000)
    )
    root = Path("/sys/fs/cgroup")
    cgroup = f"{spec.cgroup_parent.lstrip('/')}/libpod-{container}"
    for size, shares, quota in ((64 << 20, 1024, 70_000), (24 << 20, 2, 1000)):
        await runtime.containers.update(
            container, ResourceLimits(memory=size, cpu_shares=shares, cpu_quota=quota)
        )
        v1 = {
            f"memory/{cgroup}/memory.limit_in_bytes": str(size),
            f"memory/{cgroup}/memory.memsw.limit_in_bytes": str(size),
            f"cpu/{cgroup}/cpu.shares": str(shares),
            f"cpu/{cgroup}/cpu.cfs_quota_us": str(quota),
        }
        v2 = {f"{cgroup}/memory.max": str(size), f"{cgroup}/cpu.max": f"{quota} 100000"}
        expected = v2 if (root / "cgroup.controllers").exists() else v1
        assert {name: (root / name).read_text().strip() for name in expected} == expected
    await runtime.close()


async def test_container_initialized_by_podman_init_can_be_started_after_reconnecting_to_podman(node):
    container = await node.runtime.containers.create(node.spec(*SLEEP))
    node.machine.podman("init", container)
    reopened = open_runtime(node.machine.paths.url)
    assert (await reopened.containers.inspect(container)).phase is ContainerPhase.CREATED
    await reopened.containers.start(container)
    assert (await reopened.containers.inspect(container)).phase is ContainerPhase.RUNNING
    await reopened.close()


async def test_fork_fails_at_container_pid_limit(node):
    info, log = await node.run_to_exit(
        "sh", "-c", "sleep 5 & sleep 5 & sleep 5 & sleep 5 & echo not reached", limits=ResourceLimits(pids=3)
    )
    assert info.exit_code != 0
    assert "can't fork" in log
    assert "not reached" not in log


async def test_exit_code_137_alone_is_not_reported_as_oom_kill(node):
    info, _ = await node.run_to_exit("sh", "-c", "exit 137", limits=ResourceLimits(memory=16 << 20))
    assert (info.exit_code, info.oom_killed) == (137, False)


async def test_oom_kill_of_child_process_marks_container_as_oom_killed(node):
    info, _ = await node.run_to_exit(
        "sh", "-c", "tail -c 64m /dev/zero; exit $?", limits=ResourceLimits(memory=16 << 20)
    )
    assert (info.exit_code, info.oom_killed) == (137, True)


async def test_oom_kill_is_detected_in_adopted_container(node):
    container, _ = await node.run(
        "sh", "-c", "read x; tail -c 64m /dev/zero", stdin=True, limits=ResourceLimits(memory=16 << 20)
    )
    await node.runtime.close()
    reopened = open_runtime(node.machine.paths.url)
    assert [info.phase for info in await reopened.containers.list()] == [ContainerPhase.RUNNING]
    session = await reopened.sessions.attach(container, stdin=True, tty=False)
    await session.write(b"go\n")
    info = await wait_for_exit(reopened, container)
    assert (info.exit_code, info.oom_killed) == (137, True)
    await session.close()
    await reopened.close()


async def test_oom_kill_leaves_no_marker_file_in_root_directory(node):
    await node.run_to_exit("tail", "-c", "64m", "/dev/zero", limits=ResourceLimits(memory=16 << 20))
    assert not Path("/oom").exists()


async def test_security_context_sets_user_capabilities_and_seccomp(node):
    status = ("cat", "/proc/self/status")
    _, plain = await node.run_to_exit(*status)
    security = ContainerSecurityContext(user="5:6", groups=(77,), cap_drop=("ALL",), no_new_privileges=True)
    _, restricted = await node.run_to_exit(*status, security=security)
    fields = [
        dict(line.split(":\t", 1) for line in log.splitlines() if ":\t" in line)
        for log in (plain, restricted)
    ]
    assert [int(f["CapBnd"], 16) == 0 for f in fields] == [False, True]
    assert [f["NoNewPrivs"] for f in fields] == ["0", "1"]
    assert fields[0]["Seccomp"] == "2"
    assert fields[1]["Uid"].split() == ["5"] * 4
    assert set(fields[1]["Groups"].split()) == {"6", "77"}
    _, free = await node.run_to_exit(*status, security=ContainerSecurityContext(seccomp="unconfined"))
    assert "Seccomp:\t0" in free


async def test_privileged_container_has_no_seccomp_filter_and_a_container_can_use_a_host_device(node):
    _, log = await node.run_to_exit(
        "cat", "/proc/self/status", security=ContainerSecurityContext(privileged=True)
    )
    assert "Seccomp:\t0" in log
    device = Device(source="/dev/null", target="/dev/mine", permissions="rw")
    info, log = await node.run_to_exit("sh", "-c", "cat /dev/mine && ls -l /dev/mine", devices=(device,))
    assert info.exit_code == 0
    assert log.startswith("c")


async def test_container_joins_given_network_namespace(node):
    inside = node.machine.enter
    subprocess.run([*inside, "ip", "netns", "add", "pod"], check=True)
    try:
        number = subprocess.run(
            [*inside, "stat", "-Lc", "%i", "/run/netns/pod"], check=True, capture_output=True, text=True
        ).stdout.strip()
        _, log = await node.run_to_exit("readlink", "/proc/self/ns/net", netns="/run/netns/pod")
        assert log == f"net:[{number}]\n"
        _, log = await node.run_to_exit("readlink", "/proc/self/ns/net")
        assert log != f"net:[{number}]\n"
    finally:
        subprocess.run([*inside, "ip", "netns", "delete", "pod"], check=True)


async def test_container_can_share_pid_namespace_of_another_container(node):
    first, _ = await node.run("sleep", "12345")
    _, log = await node.run_to_exit("ps", "-o", "args", pid_of=first)
    assert "sleep 12345" in log
    _, log = await node.run_to_exit("ps", "-o", "args")
    assert "sleep 12345" not in log


async def test_agent_environment_does_not_leak_into_containers(node, monkeypatch):
    # The service inherits the agent's environment. By default, Podman passes proxy variables to containers.
    monkeypatch.setenv("AGENT_SECRET", "hunter2")
    monkeypatch.setenv("ftp_proxy", "http://127.0.0.1:9")
    node.machine.kill()
    node.machine.start()
    assert b"AGENT_SECRET=hunter2" in Path(f"/proc/{node.machine.pid()}/environ").read_bytes()
    _, log = await node.run_to_exit("env")
    names = {line.partition("=")[0] for line in log.splitlines()}
    assert "PATH" in names
    assert names == {"PATH", "HOME", "HOSTNAME"}


async def test_container_with_a_missing_executable_fails_to_start_and_stays_in_the_created_state(node):
    container = await node.runtime.containers.create(node.spec("/nosuch"))
    with pytest.raises(InvalidContainerSpec, match="nosuch"):
        await node.runtime.containers.start(container)
    # The container never ran, so the next attempt may reuse its name.
    assert (await node.runtime.containers.inspect(container)).phase is ContainerPhase.CREATED


async def test_container_with_unknown_stop_signal_is_rejected(node):
    with pytest.raises(InvalidContainerSpec, match="SIGNOPE"):
        await node.runtime.containers.create(node.spec(stop_signal="SIGNOPE"))


# Logs and streams.


async def test_log_rotation_under_load_loses_no_lines(node):
    container, spec = await node.run("seq", "1", "200000")
    log = spec.log_path
    rotated = []
    for number in range(8):
        if (await node.runtime.containers.inspect(container)).phase is not ContainerPhase.RUNNING:
            break
        rotated.append(log.rename(log.with_suffix(f".{number}")))
        with suppress(Exception):  # The container may exit at this moment.
            await node.runtime.sessions.reopen_log(container)
    await wait_for_exit(node.runtime, container)
    logs = [*rotated, log] if log.exists() else rotated
    assert rotated
    assert text(*logs) == "".join(f"{number}\n" for number in range(1, 200_001))


async def test_large_exec_output_arrives_complete(node):
    container, _ = await node.run(*SLEEP)
    session = await node.runtime.sessions.exec(
        container, ["sh", "-c", "seq 1 300000; exit 3"], stdin=False, tty=False
    )
    found = bytearray()
    while (item := await session.read()) is not None:
        found += item[1]
    assert bytes(found) == b"".join(b"%d\n" % number for number in range(1, 300_001))
    assert await session.wait() == 3
    await session.close()


@pytest.mark.parametrize("end", ["killed", "stopped"])
async def test_container_exit_is_detected_after_conmon_is_killed(node, end):
    containers = node.runtime.containers
    (container, _) = await node.run(*SLEEP)
    pids = node.machine.podman(
        "inspect", "--format", "{{.State.ConmonPid}} {{.State.Pid}}", container
    ).split()

    async def listed() -> ContainerInfo:
        return next(info for info in await containers.list() if info.id == container)

    def kill(pid: str) -> None:
        subprocess.run([*node.machine.enter, "sh", "-c", f"kill -KILL {pid}"], check=True)

    kill(pids[0])
    assert (await listed()).phase is ContainerPhase.RUNNING
    if end == "killed":
        kill(pids[1])
    else:
        await containers.stop(container, grace=0)
    async with asyncio.timeout(20):
        while (info := await listed()).phase is not ContainerPhase.EXITED:
            await asyncio.sleep(0.2)
    assert (info.exit_code, info.oom_killed) == (137, False)
    assert info.finished_at >= info.started_at
    await containers.remove(container)


async def test_running_container_can_be_removed_after_conmon_is_killed(node):
    container, spec = await node.run(*SLEEP)
    conmon = node.machine.podman("inspect", "--format", "{{.State.ConmonPid}}", container)
    subprocess.run([*node.machine.enter, "sh", "-c", f"kill -KILL {conmon}"], check=True)
    await node.runtime.containers.remove(container)
    assert await node.runtime.containers.list() == []
    assert Cgroups().processes(f"{spec.cgroup_parent}/libpod-{container}") == ()


def command_lines() -> list[list[str]]:
    found = []
    for process in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):
            argv = (process / "cmdline").read_bytes().decode(errors="replace").split("\0")
            found.append(argv)
    return found


# The Podman service.


async def test_calls_to_hung_podman_service_time_out_and_work_after_it_resumes(node):
    container, _ = await node.run(*SLEEP)
    short_timeout_runtime = open_runtime(f"{node.machine.paths.url}&timeout=0.3")
    node.machine.suspend()
    try:
        with pytest.raises(RuntimeUnavailable, match="did not respond"):
            await short_timeout_runtime.containers.list()
        with pytest.raises(RuntimeUnavailable):
            await short_timeout_runtime.sessions.exec(container, ["true"], stdin=False, tty=False)
    finally:
        node.machine.resume()
    assert (await node.runtime.containers.inspect(container)).phase is ContainerPhase.RUNNING
    await short_timeout_runtime.close()


@asynccontextmanager
async def supervised(
    machine: PodmanMachine,
    name: str,
    *,
    check_interval: float = 10.0,
    idle_seconds: int = 60,
    before: tuple[str, ...] = (),
) -> AsyncIterator[PodmanService]:
    """Run a Podman service with its own storage in the machine's namespaces."""
    paths = ServicePaths(machine.root / name, machine.root / f"{name}-run")
    service = PodmanService(
        paths, enter=(*before, *machine.enter), check_interval=check_interval, idle_seconds=idle_seconds
    )
    task = asyncio.create_task(service.run())
    try:
        await service.ready()
        yield service
    finally:
        task.cancel()
        with suppress(asyncio.CancelledError):
            await task
    assert service.pid == 0


async def test_slow_starting_podman_service_is_not_treated_as_hung(machine):
    late = ("sh", "-c", 'sleep 2; exec "$@"', "sh")
    async with supervised(machine, "slow", check_interval=0.25, before=late) as service:
        assert service.pid


async def test_killed_podman_service_restarts_without_affecting_containers(machine, tmp_path):
    async with supervised(machine, "again") as service:
        runtime = open_runtime(service.url)
        await runtime.images.load(make_image(tmp_path))
        node = Node(machine, runtime, tmp_path)
        container, _ = await node.run(*SLEEP)
        before = await runtime.containers.inspect(container)
        for _ in range(2):
            killed = service.pid
            os.kill(service_pid(killed), signal.SIGKILL)
            while service.pid in {0, killed}:
                await asyncio.sleep(0.02)
            await service.ready()
            assert await runtime.containers.inspect(container) == before
        await runtime.close()
    # The service of a restarted agent also finds the container.
    async with supervised(machine, "again") as service:
        assert await inspect_container(service.url, container) == before
        await open_runtime(service.url).containers.remove(container)


async def test_hung_podman_service_is_killed_and_restarted(machine, tmp_path, monkeypatch):
    monkeypatch.setattr("edgekube.lib.process.liveness.SAMPLE_SECONDS", 0.1)
    async with supervised(machine, "hung") as service:
        runtime = open_runtime(service.url)
        await runtime.images.load(make_image(tmp_path))
        node = Node(machine, runtime, tmp_path)
        container, _ = await node.run(*SLEEP)
        before = await runtime.containers.inspect(container)
        hung = service.pid
        os.kill(service_pid(hung), signal.SIGSTOP)
        async with asyncio.timeout(40):
            while service.pid in {0, hung}:
                await asyncio.sleep(0.05)
        await service.ready()
        assert await runtime.containers.inspect(container) == before
        await runtime.containers.remove(container)
        await runtime.close()


async def test_podman_service_keeps_running_during_a_pull_even_if_the_agent_stalls(machine):
    async def stall(worker) -> None:
        before = service.pid
        time.sleep(1.5)  # The event loop stops for longer than the idle time.
        await worker.request(ApiRequest("GET", "/version"))
        await service.ready()
        assert service.pid == before

    async with supervised(machine, "pulling", idle_seconds=1) as service:
        await run_in_worker(service, stall)
        await until(service.is_idle, "the service exits")


async def test_idle_podman_service_exits_and_is_started_only_by_a_change(machine, tmp_path):
    async with supervised(machine, "idle", idle_seconds=1) as service:
        runtime = open_runtime(service.url, is_idle=service.is_idle)
        containers = runtime.containers
        await runtime.images.load(make_image(tmp_path))
        container, spec = await Node(machine, runtime, tmp_path).run(*SLEEP)
        processes = Cgroups().processes(f"{spec.cgroup_parent}/libpod-{container}")
        assert service.paths.socket.stat().st_mode & 0o777 == 0o600
        assert not any(file.is_socket() for file in Path(f"/proc/{processes[0]}/fd").iterdir())

        async def call_periodic_methods() -> object:
            assert [usage.id for usage in await containers.stats()] == [container]
            sizes = await containers.writable_layer_sizes()
            return await runtime.info(), await containers.list(), await runtime.images.list(), sizes

        before = await call_periodic_methods()
        events = containers.events()
        next_event = asyncio.ensure_future(anext(events))
        await until(service.is_idle, "the service exits")
        assert await call_periodic_methods() == before
        assert (await runtime.sessions.exec_sync(container, ["true"])).exit_code == 0
        assert (service.is_idle(), service.pid) == (True, 0)

        for pid in processes:
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        event = await next_event
        assert (event.id, event.action, event.labels, service.pid) == (container, "died", spec.labels, 0)
        assert [info.phase for info in await containers.list()] == [ContainerPhase.EXITED]
        assert service.pid
        await events.aclose()
        await containers.remove(container)
        await runtime.close()


AGENT = """
import asyncio, sys
from pathlib import Path
from edgekube.host.runtime.podman.service import PodmanService, ServicePaths
async def main():
    service = PodmanService(ServicePaths(Path(sys.argv[1]), Path(sys.argv[2])))
    async with asyncio.TaskGroup() as group:
        group.create_task(service.run())
        await service.ready()
        print(service.pid, flush=True)
asyncio.run(main())
"""


def test_podman_service_exits_when_agent_is_killed(machine):
    folders = [str(machine.root / name) for name in ("orphan", "orphan-run")]
    agent = subprocess.Popen(
        [*machine.enter, sys.executable, "-c", AGENT, *folders], stdout=subprocess.PIPE, text=True
    )
    try:
        assert agent.stdout is not None
        assert int(agent.stdout.readline()) > 0
        assert any(folders[0] in " ".join(argv) and argv[0] == "podman" for argv in command_lines())
    finally:
        os.kill(service_pid(agent.pid), signal.SIGKILL)
        agent.wait()
        agent.stdout.close()
    while any(folders[0] in " ".join(argv) and argv[0] == "podman" for argv in command_lines()):
        time.sleep(0.02)


# Comparison with Podman's own client.


async def test_podman_py_client_reports_same_container_state(node):
    container, spec = await node.run(*SLEEP, env={"A": "b"}, stop_signal="SIGUSR1")
    other, _ = await node.run("sh", "-c", "exit 3")
    await wait_for_exit(node.runtime, other)

    def inspect_all():
        with PodmanClient(base_url=f"unix://{node.machine.paths.socket}") as client:
            return {c.id: c.inspect() for c in client.containers.list(all=True)}, client.images.list()

    inspected, images = await asyncio.to_thread(inspect_all)
    assert inspected[container]["Name"] == spec.name
    assert inspected[container]["State"]["Status"] == "running"
    assert inspected[container]["HostConfig"]["LogConfig"]["Type"] == "k8s-file"
    assert inspected[container]["Config"]["StopSignal"] in {10, "SIGUSR1"}  # podman 5 reports the name.
    assert "A=b" in inspected[container]["Config"]["Env"]
    assert inspected[other]["State"]["ExitCode"] == 3
    assert [tag for image in images for tag in image.tags if tag == IMAGE]
    listed = {info.id: info for info in await node.runtime.containers.list()}
    # Podman reports "stopped" until it has cleaned up after a container.
    phases = {i: s["State"]["Status"].replace("stopped", "exited") for i, s in inspected.items()}
    assert phases == {i: info.phase.value for i, info in listed.items()}


async def test_anonymous_image_volumes_are_removed_with_their_containers(node: Node, tmp_path: Path) -> None:
    image = "localhost/database:1"
    volumes = node.machine.paths.storage / "volumes"
    archive = tmp_path / "database.tar"
    write_archive(
        archive, image, binary=Path("/bin/busybox"), applets=("sh",), command=("sh",), volumes=("/data",)
    )
    await node.runtime.images.load(archive)
    write = ("sh", "-c", "echo x > /data/file")
    first, _ = await node.run(*write, image=image)
    await wait_for_exit(node.runtime, first)
    assert len(list(volumes.glob("*/_data/file"))) == 1
    await node.runtime.containers.remove(first)
    assert list(volumes.glob("*/_data/file")) == []
    # Volumes that removed containers left behind are deleted. Volumes of existing containers stay.
    orphaned, _ = await node.run(*write, image=image)
    kept, _ = await node.run(*write, image=image)
    await wait_for_exit(node.runtime, orphaned)
    await wait_for_exit(node.runtime, kept)
    node.machine.podman("rm", orphaned)
    assert len(list(volumes.glob("*/_data/file"))) == 2
    await node.runtime.containers.remove_unused_volumes()
    assert len(list(volumes.glob("*/_data/file"))) == 1
    await node.runtime.containers.remove(kept)


async def test_container_environment_is_never_written_to_the_disk(node: Node) -> None:
    def contains_secret(folder: Path) -> bool:
        return any(b"top-secret" in path.read_bytes() for path in folder.rglob("*") if path.is_file())

    await node.run(*SLEEP, env={"PASSWORD": "top-secret"})
    assert contains_secret(node.machine.paths.run)
    assert not contains_secret(node.machine.paths.data)


async def test_image_inspection_is_cached_until_image_store_changes(node: Node) -> None:
    images = node.runtime.images
    name = "localhost/edgekube-test:other"
    node.machine.podman("tag", IMAGE, name)
    found = await images.inspect(name)
    node.machine.suspend()
    try:
        assert await images.inspect(name) == found
    finally:
        node.machine.resume()
    node.machine.podman("untag", IMAGE, name)
    with pytest.raises(ImageNotFound):
        await images.inspect(name)


async def test_exec_through_the_api_of_an_external_podman_returns_output_and_exit_code(node: Node) -> None:
    container, _ = await node.run(*SLEEP)
    sessions = open_runtime(f"podman://{node.machine.paths.socket}").sessions
    result = await sessions.exec_sync(container, ["sh", "-c", "echo bye; exit 7"])
    assert (result.output, result.exit_code) == (b"bye\n", 7)
