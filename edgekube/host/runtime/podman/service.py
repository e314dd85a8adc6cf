"""Runs podman's API service on demand as a child of the agent, and restarts it if it fails or hangs.

The service uses as much memory as the agent, and containers do not depend on it. Each container has its own
monitor process (conmon), which keeps running when the service or the agent exits. The service therefore exits
when it has had no client for a few seconds. It also always exits with the agent.

The agent owns the listening socket, and passes it to each service process as systemd would (see
sd_listen_fds(3)). A connection that arrives while no service runs waits in the socket's backlog until the
agent has started one, so clients need not know whether the service is running.
"""

import asyncio
import contextlib
import json
import math
import os
import resource
import shutil
import socket
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from urllib.parse import urlencode

from edgekube.host.runtime.base import ContainerRuntimeError, RuntimeUnavailable
from edgekube.host.runtime.podman import apparmor
from edgekube.host.runtime.podman.connection import PodmanSocket
from edgekube.host.runtime.podman.private_files.conmon import conmon_paths
from edgekube.host.runtime.podman.private_files.image_store import ImageStore, skip_overlay_test
from edgekube.host.runtime.podman.private_files.keeper import REPAIRED
from edgekube.host.runtime.podman.private_files.oci_runtime import (
    oci_runtime_path,
    oci_runtime_program,
    write_oci_runtime,
)
from edgekube.host.runtime.podman.private_files.paths import StoragePaths
from edgekube.host.runtime.podman.private_files.seccomp import RESTRICTED_PROFILE_NAME, write_default_profile
from edgekube.lib.aio import race, wait_for_event
from edgekube.lib.filesystem.files import write_atomic
from edgekube.lib.problems import Problem, Problems
from edgekube.lib.process.children import Child, Program, running
from edgekube.lib.process.machine_memory import SMALL_NODE_BYTES, machine_memory_bytes
from edgekube.lib.process.restarts import ProgramSupervisor

_CONFIGURATION = """\
# Written at every start.
[containers]
# Soft and hard limits are equal, because podman 4.3 swaps them for containers created through its API.
default_ulimits = ["nofile={files}:{files}", "nproc={processes}:{processes}"]
default_sysctls = []
# As in Kubernetes, a container has no process limit of its own.
pids_limit = 0
# The default capabilities in Kubernetes (containerd and CRI). Podman's own list is shorter.
default_capabilities = [
  "CHOWN", "DAC_OVERRIDE", "FSETID", "FOWNER", "MKNOD", "NET_RAW", "SETGID", "SETUID", "SETFCAP", "SETPCAP",
  "NET_BIND_SERVICE", "SYS_CHROOT", "KILL", "AUDIT_WRITE",
]
http_proxy = false
# Podman ignores this for privileged containers, and on a node without AppArmor.
apparmor_profile = "{apparmor}"
seccomp_profile = {seccomp}
[engine]
cgroup_manager = "cgroupfs"
events_logger = "file"
# Each layer that is being downloaded has its own buffers. 0 selects podman's default.
image_parallel_copies = {parallel_layers}
{monitors}
[network]
network_backend = "netavark"
"""
OPEN_FILES = 1 << 20
"""The default RLIMIT_NOFILE of a container, as in k3s, unless the agent's own hard limit is lower."""
PROCESSES = 1 << 22
"""The default RLIMIT_NPROC of a container, unless the agent's own hard limit is lower.

It is the kernel's maximum number of process IDs, so it does not limit anything.
"""
IDLE_SECONDS = 5
"""The time without clients after which the service exits.

It must be shorter than the interval between liveness probes. Otherwise they would keep the service running.
"""
MAX_IDLE_SECONDS = 60
PING_TIMEOUT_SECONDS = 5.0
CHECK_INTERVAL_SECONDS = 10.0
"""The interval between checks of podman's program, socket and wrapper scripts."""
MAX_STARTUP_CHECKS = 12
"""The number of check intervals within which a new service must respond.

Startup takes a long time on a slow SD card.
"""
MAX_IDLE_CHECKS = 360
"""The number of check intervals after which a stopped service is started, to verify that it still works."""
NOT_STARTING = Problem(
    reason="PodmanNotStarting", message="podman does not start, so the node cannot start containers"
)
_ACTIVATION_SCRIPT = """\
echo 0 2>/dev/null >/proc/self/oom_score_adj
unset PODMAN_SOCKET
export LISTEN_PID=$$ LISTEN_FDS=1
exec "$@" 3<&0 </dev/null
"""
"""A shell script that runs its arguments with its stdin as the listening socket.

Podman must get no address, not even from PODMAN_SOCKET. With an address, podman 4.3 would pass the socket on
to containers. The script also resets the OOM score, so that podman's children do not inherit the agent's
protection from the OOM killer.
"""


@dataclass(frozen=True, slots=True)
class ServicePaths:
    """The directories that podman uses.

    `data` survives a reboot and holds the images. `run` must be on a tmpfs, so that a reboot clears it.
    """

    data: Path
    run: Path

    @property
    def socket(self) -> Path:
        """The path of the Unix socket of podman's API."""
        return self.run / "podman.sock"

    @property
    def url(self) -> str:
        """The URL of podman's API socket, from which `open_runtime` creates a runtime client."""
        folders = {"storage": self.storage, "data": self.data, "downloads": self.data / "downloads"}
        query = urlencode({name: str(path) for name, path in folders.items()}, safe="/")
        return f"podman://{self.socket}?{query}"

    @property
    def storage(self) -> Path:
        """Podman's `--root` directory. `StoragePaths` describes which of its contents are on the disk."""
        return self.run / "root"

    @property
    def temporary(self) -> Path:
        """Podman's TMPDIR. It is a short link to the disk, because conmon creates Unix sockets there."""
        return self.storage / "tmp"

    @property
    def settings(self) -> Path:
        """Podman's configuration file."""
        return self.run / "containers.conf"

    @property
    def log(self) -> Path:
        """The file with the output of the current or most recent podman service."""
        return self.run / "podman.log"


class PodmanService:
    """Runs `podman system service` whenever it has clients, and kills it if it stops responding.

    `enter` is a prefix for the command line, such as an nsenter command. `check_interval` is the number of
    seconds between file checks. The service exits after `idle_seconds` without clients. `problems` receives
    the reason if podman does not start.
    """

    def __init__(
        self,
        paths: ServicePaths,
        *,
        oci_runtime: str = "",
        enter: Sequence[str] = (),
        check_interval: float = CHECK_INTERVAL_SECONDS,
        idle_seconds: int = IDLE_SECONDS,
        problems: Problems | None = None,
    ) -> None:
        self.paths = paths
        self.store = ImageStore(StoragePaths(paths.storage, paths.data))
        self._problems = problems or Problems()
        self._supervisor = ProgramSupervisor("podman", problem=NOT_STARTING, problems=self._problems)
        self.pid = 0
        """The PID of the service, or 0 if it is not running."""
        self._oci_runtime = oci_runtime
        self.enter = tuple(enter)
        self._check_interval = check_interval
        self._idle_seconds = idle_seconds
        self._last_startup_seconds = 0.0
        self._is_idle = False
        self._socket = PodmanSocket(paths.socket, timeout=PING_TIMEOUT_SECONDS)

    @property
    def url(self) -> str:
        """The URL of podman's API socket, from which `open_runtime` creates a runtime client."""
        runtime = (*self.enter, oci_runtime_program(self._oci_runtime))
        return f"{self.paths.url}&{urlencode({'oci-runtime': runtime}, doseq=True, safe='/')}"

    def is_idle(self) -> bool:
        """Return whether the service has exited normally, and no client has connected since."""
        return self._is_idle

    async def run(self) -> None:
        """Run podman's API service on demand, and restart it with backoff whenever it fails.

        Canceling this task terminates the service.
        """
        await self._supervisor.run(self._run_until_failure)

    async def ready(self, *, timeout_seconds: float = MAX_STARTUP_CHECKS * CHECK_INTERVAL_SECONDS) -> None:
        """Wait until podman's API service responds.

        Raise RuntimeUnavailable after `timeout_seconds`. The default timeout is the full time that the
        service is allowed for starting.
        """
        deadline = asyncio.get_running_loop().time() + timeout_seconds
        interval = 0.02
        while True:
            try:
                await self._socket.ping()
            except RuntimeUnavailable:
                if asyncio.get_running_loop().time() > deadline:
                    raise
                await asyncio.sleep(interval)
                interval = min(interval * 1.1, 1.0)
            else:
                return

    async def prevent_idle_exit(self, accepted: asyncio.Event) -> None:
        """Keep a request open, and return only if the service ends it or does not accept it.

        Unlike repeated pings, this also works while a slow disk or a lack of memory stalls the agent.
        `accepted` is set once the service can no longer exit.
        """
        rare_events = {"stream": "true", "filters": '{"type":["volume"]}'}
        with contextlib.suppress(ContainerRuntimeError):
            async for _ in self._socket.stream("GET", "/events", params=rare_events, accepted=accepted):
                pass

    def command(self, temporary: Path | None = None) -> list[str]:
        """Return podman's command line with its global options, to which the caller adds a subcommand."""
        paths = self.paths
        return [
            "env",
            f"TMPDIR={temporary or paths.temporary}",
            # The kernel kills the service when the agent exits for any reason (PR_SET_PDEATHSIG in prctl(2)).
            "setpriv",
            "--pdeathsig",
            "KILL",
            "podman",
            "--root",
            str(paths.storage),
            "--runroot",
            str(paths.run / "storage"),
            "--tmpdir",
            str(paths.run / "tmp"),
            "--network-config-dir",
            str(paths.run / "networks"),
            "--runtime",
            str(oci_runtime_path(paths.data, self._oci_runtime)),
            # containerd does not apply the node's OCI hooks or /etc/containers/mounts.conf to pods.
            f"--hooks-dir={paths.run / 'no-hooks'}",
            "--default-mounts-file=/dev/null",
            "--log-level",
            "warn",
            # Any other driver would keep its layers on the tmpfs.
            "--storage-driver",
            "overlay",
            # Podman reads and appends to an image's /etc/passwd, which could be a device file for the node's
            # disk.
            "--storage-opt",
            "overlay.mountopt=nodev",
        ]

    def program(
        self,
        listener: socket.socket,
        *,
        idle_seconds: int,
        launcher: Sequence[str] = (),
        temporary: Path | None = None,
    ) -> Program:
        """Describe an API service for `listener`. `launcher` starts podman. `temporary` is its TMPDIR."""
        service = (*launcher, *self.command(temporary), "system", "service", f"--time={idle_seconds}")
        return Program(
            (*self.enter, "sh", "-c", _ACTIVATION_SCRIPT, "sh", *service),
            cwd=self.paths.run / "work",
            env=os.environ | {"CONTAINERS_CONF": str(self.paths.settings)},
            stdin=listener.fileno(),
            output=self.paths.log,
            find_error=_fatal_error,
        )

    def configure(self) -> Path:
        """Write podman's configuration and wrapper scripts, and return the path of containers.conf.

        Raises:
            OSError: A file could not be written.
        """
        paths = self.paths
        settings = paths.settings
        seccomp = paths.run / RESTRICTED_PROFILE_NAME
        write_default_profile(seccomp)
        conmon = self._write_scripts()
        text = _CONFIGURATION.format(
            files=_limit(resource.RLIMIT_NOFILE, OPEN_FILES),
            processes=_limit(resource.RLIMIT_NPROC, PROCESSES),
            apparmor=apparmor.NAME,
            seccomp=json.dumps(str(seccomp.absolute()), ensure_ascii=False),
            parallel_layers=1 if machine_memory_bytes() < SMALL_NODE_BYTES else 0,
            monitors=f"conmon_path = {json.dumps(conmon)}" if conmon else "",
        )
        write_atomic(settings, text.encode(), mode=0o644)
        skip_overlay_test(paths.run / "storage")
        return settings

    def _write_scripts(self) -> list[str]:
        """Write the wrapper scripts if they are missing or damaged, and return the paths of conmon."""
        paths = self.paths
        write_oci_runtime(oci_runtime_path(paths.data, self._oci_runtime), self._oci_runtime, run=paths.run)
        return conmon_paths(paths.data)

    async def _run_until_failure(self) -> None:
        """Run podman's API service now and for each later client."""
        for message in await asyncio.to_thread(self.store.prepare):
            self._problems.repaired(REPAIRED, message)
        await asyncio.to_thread(self.configure)
        with listen(self.paths.socket) as listener:
            while True:
                await self._run_once(listener)
                self._supervisor.mark_working()
                await self._wait_until_needed(listener)
                await self._repair_scripts()

    async def _wait_until_needed(self, listener: socket.socket) -> None:
        """Wait until a connection is in the backlog, podman's program changes or a health check is due.

        Raises:
            OSError: The socket's file has been deleted.
        """
        loop = asyncio.get_running_loop()
        program = _program_version()
        connected = asyncio.Event()
        loop.add_reader(listener, connected.set)
        self._is_idle = True
        try:
            for _ in range(MAX_IDLE_CHECKS):
                if connected.is_set() or _program_version() != program:
                    return
                self.paths.socket.stat()
                await wait_for_event(connected, self._check_interval)
        finally:
            self._is_idle = False
            loop.remove_reader(listener)

    async def _repair_scripts(self) -> None:
        with contextlib.suppress(OSError):
            await asyncio.to_thread(self._write_scripts)

    async def _keep_repairing_scripts(self) -> None:
        while True:
            await asyncio.sleep(self._check_interval)
            await self._repair_scripts()

    async def _run_once(self, listener: socket.socket) -> None:
        """Run podman's API service until it exits. Raise ProgramFailed unless it exited when idle."""
        paths = self.paths
        loop = asyncio.get_running_loop()
        # conmon writes a file "oom" into the working directory when a container runs out of memory.
        work = paths.run / "work"
        for folder in (work, paths.run / "networks"):
            folder.mkdir(parents=True, exist_ok=True)
        started_at = loop.time()
        paths.log.write_bytes(b"")
        idle_seconds = plan_idle_seconds(self._idle_seconds, self._last_startup_seconds)
        async with running(self.program(listener, idle_seconds=idle_seconds)) as child:
            self.pid = child.pid
            try:
                await race(child.wait_for_success(), self._require_first_response(child))
                self._last_startup_seconds = loop.time() - started_at
                await race(
                    child.wait_for_success(
                        self._probe, extra_pause_seconds=idle_seconds - self._idle_seconds
                    ),
                    self._keep_repairing_scripts(),
                )
            finally:
                self.pid = 0
            # A program that succeeds at once, such as an empty file, would be restarted without a pause.
            if loop.time() - started_at <= self._idle_seconds / 2:
                raise child.failure()

    async def _require_first_response(self, child: Child) -> None:
        try:
            await self.ready(timeout_seconds=MAX_STARTUP_CHECKS * self._check_interval)
        except RuntimeUnavailable as error:
            failure = child.failure("it hangs before it responds to a request")
            self._supervisor.report(failure)
            raise failure from error
        self._supervisor.mark_ready()

    async def _probe(self) -> None:
        await self.ready(timeout_seconds=math.inf)


def plan_idle_seconds(usual_seconds: int, last_startup_seconds: float) -> int:
    """Return the idle time of the next service. If `usual_seconds` is 0, the service never exits.

    Podman starts its idle timer before it accepts requests. On an overloaded node, each service would
    therefore exit without a response, and the node would stay NotReady until its pods are deleted.
    """
    return usual_seconds and max(usual_seconds, min(int(last_startup_seconds), MAX_IDLE_SECONDS))


@contextlib.contextmanager
def listen(path: Path) -> Iterator[socket.socket]:
    """Yield a listening socket at `path`. Closing it resets the waiting connections and deletes the file."""
    path.unlink(missing_ok=True)
    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind(str(path))
        try:
            path.chmod(0o600)
            listener.listen(socket.SOMAXCONN)
            yield listener
        finally:
            path.unlink(missing_ok=True)


def _program_version() -> tuple[int, ...]:
    """Return a value that changes when podman's program is changed or removed, as in a package upgrade."""
    try:
        program = Path(shutil.which("podman") or "podman").stat()
    except OSError:
        return ()
    return program.st_ino, program.st_ctime_ns


def _fatal_error(output: str) -> str:
    """Return the first line of podman's output that is not a log line, or "" if there is none."""
    return next((line for line in output.splitlines() if line and not line.startswith("time=")), "")


def _limit(resource_id: int, desired: int) -> int:
    """Return `desired`, or this process's hard rlimit for `resource_id` if that is lower."""
    hard = resource.getrlimit(resource_id)[1]
    return desired if hard == resource.RLIM_INFINITY else min(desired, hard)
