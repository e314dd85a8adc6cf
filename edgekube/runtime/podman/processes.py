"""A container's processes and its monitor (conmon) as the kernel knows them, whatever podman says."""

import asyncio
import contextlib
import errno
import os
import signal
from collections.abc import Collection
from pathlib import Path

from edgekube.lib.json_types import JsonObject
from edgekube.runtime.base import ContainerPhase
from edgekube.runtime.cgroups import Cgroups
from edgekube.runtime.podman.translate import PHASES, cgroup_path

KILL_TIMEOUT = 10.0
"""Seconds that the kernel may take to end killed processes."""
FIRST_LOOK = 0.01
LAST_LOOK = 0.25
"""Seconds between two looks at whether a container that was told to stop has ended."""


class ContainerProcesses:
    """Finds processes by their container's cgroup `path`."""

    def __init__(self, cgroups: Cgroups) -> None:
        self._cgroups = cgroups

    async def kill(self, container: str, path: str) -> None:
        """Kill what the container's cgroup still has; returns when that has ended."""
        processes = self._cgroups.processes(path) if container in path else ()
        for pid in processes:
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        if processes:
            await self.until_ended(path, processes, main=-1, seconds=KILL_TIMEOUT)

    async def until_ended(self, path: str, before: Collection[int], *, main: int, seconds: float) -> None:
        """Return when the main process (`main`, if it is among those of `before`) has ended, or all have."""
        loop = asyncio.get_running_loop()
        deadline = loop.time() + seconds
        pause = FIRST_LOOK
        while (now := self._cgroups.processes(path)) and (main in now or main not in before):
            left = deadline - loop.time()
            if left <= 0:
                return
            await asyncio.sleep(min(pause, left))
            pause = min(pause * 1.5, LAST_LOOK)

    def has_ended_unnoticed(self, details: JsonObject) -> bool:
        """Tell whether an inspected container runs only in podman's eyes, and no monitor is left to say so."""
        identity = details["Id"]
        state = details["State"]
        return (
            PHASES.get(state["Status"]) is ContainerPhase.RUNNING
            # Podman reads this from the main process, if there is one.
            and identity not in state.get("CgroupPath", "")
            and not self._cgroups.processes(cgroup_path(details["HostConfig"]["CgroupParent"], identity))
            and _has_no_reader(Path(details["StaticDir"]) / "ctl")
        )


def _has_no_reader(fifo: Path) -> bool:
    """The monitor reads its control fifo all its life; its pid may be another process's by now."""
    try:
        os.close(os.open(fifo, os.O_WRONLY | os.O_NONBLOCK | os.O_CLOEXEC))
    except OSError as error:
        return error.errno == errno.ENXIO
    return False
