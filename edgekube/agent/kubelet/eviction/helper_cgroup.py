"""Maintains the cgroup of the expendable helper programs, and adapts its memory limit to the node's pods.

The eviction manager kills these programs at two thirds of the eviction threshold, but it can react too late.
The limit makes the kernel kill them at half the threshold. It allows more, because it also counts the
page cache, and a program without room for its own code would keep reading it from the SD card.

The cgroup has one child for background programs and one for urgent programs. The second has a limit of its
own, so that the kernel kills a pull that does not fit, and not a larger backup next to it.

`edgekube.lib.process.expendable` explains how the programs join the cgroup.
"""

import asyncio
import logging
from contextlib import suppress
from functools import partial
from pathlib import Path

from edgekube.agent.kubelet.pod.cgroups import CgroupResources, write_cgroup
from edgekube.config.kubelet import KubeletConfig
from edgekube.host.board.base import Board
from edgekube.host.runtime.cgroups import Cgroups
from edgekube.lib.aio import finish_in_thread
from edgekube.lib.errors import LoggedCauses
from edgekube.lib.process.expendable import BACKGROUND_GROUP, FOLDER, LOCK_FILE, URGENT_GROUP, held_bytes

log = logging.getLogger(__name__)

UPDATE_SECONDS = 10.0
STEP_BYTES = 4 << 20
"""The limit is a multiple of this, so that small changes of the available memory cause no work."""
MIN_LIMIT_BYTES = 16 << 20
CPU_SHARES = 256
"""The weight of a pod that requests 250m. With less, a pull could hold podman's locks for a long time."""
V2_SETTINGS = {"io.weight": "10", "io.bfq.weight": "10"}
"""The default weight is 100."""
SWAP_SETTINGS = {1: "memory.swappiness", 2: "memory.swap.max"}
"""The file that disables swap in each cgroup version. The limit does not count the memory that zram takes."""


def plan_limit(*, held: int, available: int, threshold: int) -> int:
    """Return the memory limit of the helpers. All values are in bytes.

    Args:
        held: The memory that the helpers use, except for the page cache, which counts as available.
        available: The node's available memory.
        threshold: The highest eviction threshold for the available memory.
    """
    return max((held + available - threshold // 2) // STEP_BYTES * STEP_BYTES, MIN_LIMIT_BYTES)


class HelperCgroup:
    """The cgroup `helpers` next to those of the pods, and the folder through which programs find it."""

    def __init__(self, config: KubeletConfig, board: Board, *, folder: Path = FOLDER) -> None:
        self._board = board
        self._folder = folder
        self._cgroups = Cgroups(config.cgroup_mount)
        self._path = f"{config.cgroup_root}/helpers"
        controllers = ("memory",) if self._cgroups.version == 2 else ("memory", "cpu")
        self._links = {
            folder / name: self._cgroups.folder(name, self._path)
            for name in controllers
            if config.cgroup_root and self._cgroups.folder(name, "/").is_dir()
        }
        memory = board.facts().memory
        amounts = (each.amount for each in config.eviction.thresholds() if each.resource == "memory")
        self._threshold = max((each.of(memory) for each in amounts), default=0)

    async def run(self) -> None:
        """Keep the cgroup and its limit up to date, until canceled."""
        applied = (0, 0)
        logged = LoggedCauses()
        try:
            while True:
                limits = self._measure_limits()
                try:
                    if limits != applied or not self._exists():
                        # The kernel reclaims memory before it accepts a lower limit, which can take seconds.
                        await finish_in_thread(partial(self._apply, *limits))
                        applied = limits
                        logged.clear()
                except OSError as error:
                    if logged.add(str(error)):
                        log.warning("cannot limit the memory of helper programs: %s", error)
                await asyncio.sleep(UPDATE_SECONDS)
        finally:
            # A server on this machine must not be held to a limit that is no longer updated.
            for link in self._links:
                with suppress(OSError):
                    link.unlink()

    def _exists(self) -> bool:
        children = (link / group for link in self._links for group in (BACKGROUND_GROUP, URGENT_GROUP))
        return all(each.exists() for each in (self._folder / LOCK_FILE, *children))

    def _measure_limits(self) -> tuple[int, int]:
        """Return the limit of all helpers, and that of the urgent ones, which is reached one step earlier."""
        available = self._board.stats(sensors=False).memory_available
        plan = partial(plan_limit, available=available, threshold=self._threshold)
        urgent = self._held_bytes(URGENT_GROUP)
        return plan(held=urgent + self._held_bytes(BACKGROUND_GROUP)), plan(held=urgent - STEP_BYTES)

    def _held_bytes(self, group: str) -> int:
        return held_bytes(self._cgroups.folder("memory", self._path) / group, with_tmpfs=True)

    def _apply(self, limit: int, urgent_limit: int) -> None:
        self._folder.parent.mkdir(mode=0o700, exist_ok=True)
        self._folder.mkdir(mode=0o700, exist_ok=True)
        (self._folder / LOCK_FILE).touch(mode=0o600)
        if not self._links:
            return
        # A setting fails if the kernel lacks its controller, which the host checks report.
        for group, memory in ((URGENT_GROUP, urgent_limit), (BACKGROUND_GROUP, None), ("", limit)):
            resources = CgroupResources(CPU_SHARES, memory=memory)
            write_cgroup(self._cgroups.root, f"{self._path}/{group}", resources=resources)
            folder = self._cgroups.folder("memory", self._path) / group
            with suppress(OSError):
                (folder / SWAP_SETTINGS[self._cgroups.version]).write_text("0")
        for name, value in V2_SETTINGS.items() if self._cgroups.version == 2 else ():
            with suppress(OSError):
                (self._cgroups.folder("", self._path) / name).write_text(value)
        for link, target in self._links.items():
            if not link.is_symlink() or link.readlink() != target:
                link.unlink(missing_ok=True)
                link.symlink_to(target)
