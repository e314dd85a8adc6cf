"""Runs podman's API service as a child process of the agent, and restarts it if it exits or hangs.

Containers do not depend on the service. Each has its own monitor process (conmon), which keeps running when
the service or the agent exits. The service itself always exits with the agent.
"""

import asyncio
import contextlib
import json
import logging
import os
import resource
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from urllib.parse import urlencode

from edgekube.lib.backoff import MAX_RESTART_SECONDS, Backoff
from edgekube.lib.filesystem.files import write_atomic
from edgekube.lib.problems import Problem, Problems
from edgekube.runtime.base import RuntimeUnavailable
from edgekube.runtime.podman.conmon import conmon_paths
from edgekube.runtime.podman.connection import PodmanSocket
from edgekube.runtime.podman.oci_runtime import oci_runtime_path, oci_runtime_program, write_oci_runtime
from edgekube.runtime.podman.seccomp import write_default_profile
from edgekube.runtime.podman.storage.image_store import ImageStore
from edgekube.runtime.podman.storage.keeper import REPAIRED
from edgekube.runtime.podman.storage.paths import StoragePaths

log = logging.getLogger(__name__)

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
seccomp_profile = {seccomp}
[engine]
cgroup_manager = "cgroupfs"
events_logger = "file"
# Otherwise two processes linger for five minutes after every exec.
exit_command_delay = 5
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
HEALTHY_UPTIME_SECONDS = 10.0
"""The restart backoff is reset once the service has run for this long."""
PING_TIMEOUT_SECONDS = 5.0
CHECK_INTERVAL_SECONDS = 10.0
"""The interval between health checks of the service."""
MAX_FAILED_PINGS = 3
"""The service is killed after this many consecutive failed health checks."""
MAX_STARTUP_CHECKS = 12
"""The number of failed health checks allowed before the service has created its socket.

Startup takes a long time on a slow SD card.
"""
NOT_STARTING = "PodmanNotStarting"
MAX_SILENT_FAILURES = 2
"""The number of consecutive early exits of the service that are not reported as a problem."""
MAX_ERROR_CHARACTERS = 400


def configuration(conmon: Sequence[str], seccomp: Path) -> str:
    """Return the contents of podman's containers.conf(5).

    `conmon` lists the paths of the conmon program. If it is empty, podman uses its default. `seccomp` is
    the file with the default seccomp profile.
    """
    return _CONFIGURATION.format(
        files=_limit(resource.RLIMIT_NOFILE, OPEN_FILES),
        processes=_limit(resource.RLIMIT_NPROC, PROCESSES),
        seccomp=json.dumps(str(seccomp.absolute()), ensure_ascii=False),
        monitors=f"conmon_path = {json.dumps(list(conmon))}" if conmon else "",
    )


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
        folders = {
            "state": self.run / "oom",
            "downloads": self.data / "downloads",
            "storage": self.storage,
            "data": self.data,
        }
        query = urlencode({name: str(path) for name, path in folders.items()}, safe="/")
        return f"podman://{self.socket}?{query}"

    @property
    def storage(self) -> Path:
        """Podman's `--root` directory. `StoragePaths` describes which of its contents are on the disk."""
        return self.run / "root"

    @property
    def log(self) -> Path:
        """The file with the output of the current or most recent podman service."""
        return self.run / "podman.log"


class PodmanService:
    """Keeps `podman system service` running, and kills it if it stops responding.

    `enter` is a prefix for the command line, such as an nsenter command. `check_interval` is the number of
    seconds between health checks. `problems` receives the reason if podman does not start.
    """

    def __init__(
        self,
        paths: ServicePaths,
        *,
        oci_runtime: str = "",
        enter: Sequence[str] = (),
        check_interval: float = CHECK_INTERVAL_SECONDS,
        problems: Problems | None = None,
    ) -> None:
        self.paths = paths
        self.store = ImageStore(StoragePaths(paths.storage, paths.data))
        self._problems = problems or Problems()
        self.pid = 0
        """The PID of the service, or 0 if it is not running."""
        self._oci_runtime = oci_runtime
        self._enter = tuple(enter)
        self._check_interval = check_interval
        self._socket = PodmanSocket(paths.socket, timeout=PING_TIMEOUT_SECONDS)

    @property
    def url(self) -> str:
        """The URL of podman's API socket, from which `open_runtime` creates a runtime client."""
        runtime = (*self._enter, oci_runtime_program(self._oci_runtime))
        return f"{self.paths.url}&{urlencode({'oci-runtime': runtime}, doseq=True, safe='/')}"

    async def run(self) -> None:
        """Run podman's API service, and restart it with backoff whenever it exits.

        Canceling this task terminates the service.
        """
        backoff: Backoff[str] = Backoff(first=0.1, limit=MAX_RESTART_SECONDS)
        loop = asyncio.get_running_loop()
        while True:
            started_at = loop.time()
            reason = await self._run_once()
            if loop.time() - started_at > HEALTHY_UPTIME_SECONDS:
                backoff.forget("")
            delay = backoff.next("")
            log.warning("podman's service stopped, restarting it in %.1f s: %s", delay, reason)
            if backoff.failures("") > MAX_SILENT_FAILURES:
                self._report(reason)
            await asyncio.sleep(delay)

    def _report(self, reason: str) -> None:
        problem = Problem(
            reason=NOT_STARTING,
            message=f"podman does not start, so the node cannot start containers: {reason}",
            remedy="Fix the cause that the message names, for example by freeing disk space or by "
            "reinstalling podman. If podman's database is damaged, restart the node, which rebuilds it.",
        )
        self._problems.report(problem)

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

    def command(self) -> list[str]:
        """Return the command line that starts podman's API service."""
        paths = self.paths
        return [
            *self._enter,
            # The default is /var/tmp. This short link is used because conmon creates Unix sockets there.
            "env",
            f"TMPDIR={paths.storage / 'tmp'}",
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
            "system",
            "service",
            "--time=0",
            f"unix://{paths.socket}",
        ]

    def configure(self) -> Path:
        """Write podman's configuration and wrapper scripts, and return the path of containers.conf.

        Raises:
            OSError: A file could not be written.
        """
        paths = self.paths
        settings = paths.run / "containers.conf"
        seccomp = paths.run / "seccomp.json"
        write_default_profile(seccomp)
        write_atomic(settings, configuration(self._write_scripts(), seccomp).encode(), mode=0o644)
        # Without this cached result, podman tests overlay mounts and then deletes the link to the layers.
        write_atomic(paths.run / "storage" / "overlay" / "overlay-true", b"")
        return settings

    def _write_scripts(self) -> list[str]:
        """Write the wrapper scripts if they are missing or damaged, and return the paths of conmon."""
        paths = self.paths
        write_oci_runtime(oci_runtime_path(paths.data, self._oci_runtime), self._oci_runtime, run=paths.run)
        return conmon_paths(paths.data, paths.run)

    async def _run_once(self) -> str:
        """Run podman's API service until it exits, and return why it exited or could not be started."""
        paths = self.paths
        # conmon writes a file "oom" into the working directory when a container runs out of memory.
        work = paths.run / "work"
        try:
            for message in await asyncio.to_thread(self.store.prepare):
                self._problems.repaired(REPAIRED, message)
            settings = await asyncio.to_thread(self.configure)
            for folder in (work, paths.run / "networks"):
                folder.mkdir(parents=True, exist_ok=True)
            paths.socket.unlink(missing_ok=True)
            with paths.log.open("wb") as output:
                process = await asyncio.create_subprocess_exec(
                    *self.command(),
                    stdin=asyncio.subprocess.DEVNULL,
                    stdout=output,
                    stderr=output,
                    cwd=work,
                    env=os.environ | {"CONTAINERS_CONF": str(settings)},
                )
        except OSError as error:
            return str(error)
        self.pid = process.pid
        _reset_oom_score(process.pid)
        watch = asyncio.create_task(self._watch(process), name="podman-watch")
        try:
            code = await process.wait()
            return _last_error(paths.log) or f"it exited with code {code}"
        finally:
            self.pid = 0
            watch.cancel()
            if process.returncode is None:
                with contextlib.suppress(ProcessLookupError):
                    process.terminate()
                await _reap(process)

    async def _watch(self, process: asyncio.subprocess.Process) -> None:
        """Kill podman's API service if it hangs.

        Containers are not affected, and a new service process takes over.
        """
        failed_pings = startup_checks = 0
        # Use a long timeout. A stalled SD card slows the service down, and killing it would break its current
        # operation.
        service = PodmanSocket(self.paths.socket, timeout=self._check_interval)
        while failed_pings < MAX_FAILED_PINGS and startup_checks < MAX_STARTUP_CHECKS:
            await asyncio.sleep(self._check_interval)
            try:
                await service.ping()
                failed_pings = 0
                self._problems.clear(NOT_STARTING)
                with contextlib.suppress(OSError):
                    await asyncio.to_thread(self._write_scripts)
            except RuntimeUnavailable as error:
                if self.paths.socket.exists():
                    failed_pings += 1
                else:
                    startup_checks += 1
                log.warning("podman's service does not respond: %s", error)
        log.error("podman's service is unresponsive: killing it")
        if startup_checks >= MAX_STARTUP_CHECKS:
            self._report(_last_error(self.paths.log) or "it hangs before it opens its socket")
        with contextlib.suppress(ProcessLookupError):
            process.kill()


def _last_error(output: Path) -> str:
    """Return the fatal error in podman's output, or "" if there is none.

    Podman's log lines are skipped. They contain the time, so each restart would look like a new problem.
    """
    try:
        lines = output.read_text(errors="replace").splitlines()
    except OSError:
        return ""
    return next((line for line in lines if line and not line.startswith("time=")), "")[:MAX_ERROR_CHARACTERS]


def _reset_oom_score(pid: int) -> None:
    """Reset the OOM score that the podman service inherited from the edgekube agent.

    Otherwise, processes started by exec would inherit the agent's protection from the OOM killer.
    """
    with contextlib.suppress(OSError):
        Path(f"/proc/{pid}/oom_score_adj").write_text("0")


async def _reap(process: asyncio.subprocess.Process) -> None:
    try:
        async with asyncio.timeout(5.0):
            await process.wait()
    except TimeoutError:
        with contextlib.suppress(ProcessLookupError):
            process.kill()
        await process.wait()


def _limit(resource_id: int, desired: int) -> int:
    """Return `desired`, or this process's hard rlimit for `resource_id` if that is lower."""
    hard = resource.getrlimit(resource_id)[1]
    return desired if hard == resource.RLIM_INFINITY else min(desired, hard)
