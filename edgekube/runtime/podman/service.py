"""
Podman's API service as the agent's child: started, watched, started again.

Containers do not depend on it: each has a monitor (conmon) of its own that outlives service and
agent. The service itself never outlives the agent.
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
# Soft and hard alike: podman 4.3 swaps the two for containers made over its API.
default_ulimits = ["nofile={files}:{files}", "nproc={processes}:{processes}"]
default_sysctls = []
# What containers may do everywhere else in Kubernetes (containerd's and CRI's list); podman's own is shorter.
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
PROCESSES = 32768
"""Limits of a container's processes, unless we ourselves have less."""
HEALTHY = 10.0
"""Seconds of life after which a death is no longer counted as one of a series."""
PING = 5.0
WATCH = 10.0
"""Seconds between two looks at whether the service answers."""
HUNG = 3
"""Looks without an answer, one after another, after which it is killed."""
WAKING = 12
"""The same for one that has no socket yet: from a slow SD card it takes long to start."""


def configuration(conmon: Sequence[str]) -> str:
    """Return podman's containers.conf(5); `conmon` lists paths of the monitor program, () for podman's default."""
    return _CONFIGURATION.format(
        files=_limit(resource.RLIMIT_NOFILE, OPEN_FILES),
        processes=_limit(resource.RLIMIT_NPROC, PROCESSES),
        monitors=f"conmon_path = {json.dumps(list(conmon))}" if conmon else "",
    )


@dataclass(frozen=True, slots=True)
class ServicePaths:
    """Where podman keeps what: `data` survives a boot (images), `run` must not (a tmpfs)."""

    data: Path
    run: Path

    @property
    def socket(self) -> Path:
        """The API's socket."""
        return self.run / "podman.sock"

    @property
    def url(self) -> str:
        """What `open_runtime` takes."""
        folders = {"state": self.run / "oom", "downloads": self.data / "downloads", "storage": self.storage}
        return f"podman://{self.socket}?{urlencode({name: str(path) for name, path in folders.items()}, safe='/')}"

    @property
    def storage(self) -> Path:
        """Podman's `--root`: images, containers and its database."""
        return self.data / "storage"


class PodmanService:
    """
    Keeps `podman system service` alive, and kills one that does not answer any more.

    `enter` is put before its command line (e.g. nsenter); `every` is the pause between two looks.
    """

    def __init__(
        self, paths: ServicePaths, *, oci_runtime: str = "", enter: Sequence[str] = (), every: float = WATCH
    ) -> None:
        self.paths = paths
        self.pid = 0
        """Of the child while it runs, else 0."""
        self._oci_runtime = oci_runtime
        self._enter = tuple(enter)
        self._every = every
        self._socket = PodmanSocket(paths.socket, timeout=PING)

    @property
    def url(self) -> str:
        """What `open_runtime` takes."""
        runtime = (*self._enter, oci_runtime_program(self._oci_runtime))
        return f"{self.paths.url}&{urlencode({'oci-runtime': runtime}, doseq=True, safe='/')}"

    async def run(self) -> None:
        """Start, and start again with back-off when it ends; until cancelled, which ends the child."""
        backoff: Backoff[str] = Backoff(first=0.1, limit=MAX_RESTART_SECONDS)
        loop = asyncio.get_running_loop()
        while True:
            began = loop.time()
            code = await self._once()
            if loop.time() - began > HEALTHY:
                backoff.forget("")
            delay = backoff.next("")
            log.warning("podman's service exited with code %s; restarting it in %.1f s", code, delay)
            await asyncio.sleep(delay)

    async def ready(self, *, patience: float = WAKING * WATCH) -> None:
        """Return when it answers; raises RuntimeUnavailable after `patience` seconds, by default all that a start is given."""
        deadline = asyncio.get_running_loop().time() + patience
        pause = 0.02
        while True:
            try:
                await self._socket.ping()
            except RuntimeUnavailable:
                if asyncio.get_running_loop().time() > deadline:
                    raise
                await asyncio.sleep(pause)
                pause = min(pause * 1.1, 1.0)
            else:
                return

    def command(self) -> list[str]:
        """Return the command line."""
        paths = self.paths
        return [
            *self._enter,
            # The kernel kills it when we die, however we die (PR_SET_PDEATHSIG, prctl(2)).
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
            # Podman itself reads and appends to an image's /etc/passwd, which could be a device file for the node's disk.
            "--storage-opt",
            "overlay.mountopt=nodev",
            "system",
            "service",
            "--time=0",
            f"unix://{paths.socket}",
        ]

    def configure(self) -> Path:
        """Write what podman needs to start; return its containers.conf(5). Raises OSError."""
        paths = self.paths
        settings = paths.run / "containers.conf"
        write_atomic(settings, configuration(conmon_paths(paths.data, paths.run)).encode(), mode=0o644)
        write_oci_runtime(oci_runtime_path(paths.data, self._oci_runtime), self._oci_runtime, run=paths.run)
        return settings

    async def _once(self) -> int | None:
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
        _modest(process.pid)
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
        """Kill the service when it hangs: containers have their own monitors, and a new one takes over."""
        silent = absent = 0
        # An SD card that stalls makes it slow, and killing it would spoil what it is doing.
        service = PodmanSocket(self.paths.socket, timeout=self._every)
        while silent < HUNG and absent < WAKING:
            await asyncio.sleep(self._every)
            try:
                await service.ping()
                silent = 0
            except RuntimeUnavailable as error:
                if self.paths.socket.exists():
                    silent += 1
                else:
                    absent += 1
                log.warning("podman's service does not answer: %s", error)
        log.error("podman's service is unresponsive: killing it")
        with contextlib.suppress(ProcessLookupError):
            process.kill()


def _modest(pid: int) -> None:
    """Take an agent's own protection from the out-of-memory killer off its child: what is exec'd inherits it."""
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


def _limit(what: int, wanted: int) -> int:
    """Return `wanted`, or the hard limit we may not raise if that is lower."""
    hard = resource.getrlimit(what)[1]
    return wanted if hard == resource.RLIM_INFINITY else min(wanted, hard)
