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
from edgekube.runtime.base import RuntimeUnavailable
from edgekube.runtime.podman.conmon import conmon_paths
from edgekube.runtime.podman.connection import PodmanSocket
from edgekube.runtime.podman.oci_runtime import oci_runtime_path, oci_runtime_program, write_oci_runtime

log = logging.getLogger(__name__)

_CONFIGURATION = """\
# Written at every start.
[containers]
# Soft and hard limits are equal, because podman 4.3 swaps them for containers created through its API.
default_ulimits = ["nofile={files}:{files}", "nproc={processes}:{processes}"]
default_sysctls = []
# The default capabilities in Kubernetes (containerd and CRI). Podman's own list is shorter.
default_capabilities = [
  "CHOWN", "DAC_OVERRIDE", "FSETID", "FOWNER", "MKNOD", "NET_RAW", "SETGID", "SETUID", "SETFCAP", "SETPCAP",
  "NET_BIND_SERVICE", "SYS_CHROOT", "KILL", "AUDIT_WRITE",
]
http_proxy = false
[engine]
cgroup_manager = "cgroupfs"
events_logger = "file"
# Otherwise two processes linger for five minutes after every exec.
exit_command_delay = 5
{monitors}
[network]
network_backend = "netavark"
"""
OPEN_FILES = 65536
"""The default RLIMIT_NOFILE of a container, unless the agent's own hard limit is lower."""
PROCESSES = 32768
"""The default RLIMIT_NPROC of a container, unless the agent's own hard limit is lower."""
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


def configuration(conmon: Sequence[str]) -> str:
    """Return the contents of podman's containers.conf(5).

    `conmon` lists the paths of the conmon program. If it is empty, podman uses its default.
    """
    return _CONFIGURATION.format(
        files=_limit(resource.RLIMIT_NOFILE, OPEN_FILES),
        processes=_limit(resource.RLIMIT_NPROC, PROCESSES),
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
        folders = {"state": self.run / "oom", "downloads": self.data / "downloads", "storage": self.storage}
        query = urlencode({name: str(path) for name, path in folders.items()}, safe="/")
        return f"podman://{self.socket}?{query}"

    @property
    def storage(self) -> Path:
        """Podman's `--root` directory, which holds its images, containers and database."""
        return self.data / "storage"


class PodmanService:
    """Keeps `podman system service` running, and kills it if it stops responding.

    `enter` is a prefix for the command line, such as an nsenter command. `check_interval` is the number of
    seconds between health checks.
    """

    def __init__(
        self,
        paths: ServicePaths,
        *,
        oci_runtime: str = "",
        enter: Sequence[str] = (),
        check_interval: float = CHECK_INTERVAL_SECONDS,
    ) -> None:
        self.paths = paths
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
            code = await self._run_once()
            if loop.time() - started_at > HEALTHY_UPTIME_SECONDS:
                backoff.forget("")
            delay = backoff.next("")
            log.warning("podman's service exited with code %s; restarting it in %.1f s", code, delay)
            await asyncio.sleep(delay)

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
            "--log-level",
            "warn",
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
        write_atomic(settings, configuration(conmon_paths(paths.data, paths.run)).encode(), mode=0o644)
        write_oci_runtime(oci_runtime_path(paths.data, self._oci_runtime), self._oci_runtime, run=paths.run)
        return settings

    async def _run_once(self) -> int | None:
        """Run podman's API service until it exits.

        Return its exit code, or None if it could not be started.
        """
        paths = self.paths
        # conmon writes a file "oom" into the working directory when a container runs out of memory.
        work = paths.run / "work"
        try:
            settings = self.configure()
            for folder in (paths.data, work, paths.run / "networks"):
                folder.mkdir(parents=True, exist_ok=True)
            paths.socket.unlink(missing_ok=True)
            with (paths.run / "podman.log").open("wb") as output:
                process = await asyncio.create_subprocess_exec(
                    *self.command(),
                    stdin=asyncio.subprocess.DEVNULL,
                    stdout=output,
                    stderr=output,
                    cwd=work,
                    env=os.environ | {"CONTAINERS_CONF": str(settings)},
                )
        except OSError as error:
            log.warning("podman cannot be started: %s", error)
            return None
        self.pid = process.pid
        _reset_oom_score(process.pid)
        watch = asyncio.create_task(self._watch(process), name="podman-watch")
        try:
            return await process.wait()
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
            except RuntimeUnavailable as error:
                if self.paths.socket.exists():
                    failed_pings += 1
                else:
                    startup_checks += 1
                log.warning("podman's service does not respond: %s", error)
        log.error("podman's service is unresponsive: killing it")
        with contextlib.suppress(ProcessLookupError):
            process.kill()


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
