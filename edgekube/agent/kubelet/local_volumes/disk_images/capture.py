"""Takes snapshots of several volumes that all show the same moment.

The pods are frozen meanwhile, so the snapshots hold what a crash of the pods would have left. The freeze
covers only local work, and ends at a time limit. A single snapshot that was taken without a freeze holds what
a power cut would have left. Several snapshots count only if no volume has changed until the last one exists.
"""

import asyncio
import contextlib
from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from edgekube.agent.kubelet.containers.freeze import FreezeError, Freezer
from edgekube.agent.kubelet.local_volumes.base import VolumeHandle
from edgekube.agent.kubelet.local_volumes.disk_images.base import DATA, SNAPSHOTS, DiskImageError, DiskImages
from edgekube.lib.aio import cancel_and_wait, finish_in_thread
from edgekube.lib.filesystem.files import sync_file_system

FREEZE_LIMIT_SECONDS = 1.5
QUICK_SYNC_SECONDS = 0.25
MAX_SYNCS = 4


@dataclass(frozen=True, slots=True)
class Snapshotter:
    """Takes the snapshots for standby copies and backups."""

    images: DiskImages
    freezer: Freezer

    async def capture(self, volumes: Sequence[VolumeHandle], name: str) -> float:
        """Give each volume a snapshot with this name, or none of them.

        Returns:
            A time on the event loop's clock. The snapshots contain all earlier writes.

        Raises:
            EdgekubeError: A volume has lost its data, or the snapshots could not be taken at one moment.
            OSError: A disk has failed.
        """
        for volume in volumes:
            await volume.verify()
        roots = [await finish_in_thread(partial(self.images.mount, each.image)) for each in volumes]
        await _write_back(roots)
        started_at = asyncio.get_running_loop().time()
        cgroups = {cgroup for each in volumes for cgroup in each.running_pods().values()}
        may_start = asyncio.Event()

        async def take() -> None:
            await may_start.wait()
            await finish_in_thread(partial(self._take, roots, name))

        # A thread cannot be canceled, so it runs in its own task, for which the thaw does not wait.
        taking = asyncio.create_task(take())
        try:
            with contextlib.suppress(FreezeError):
                async with self.freezer.frozen(sorted(cgroups), limit_seconds=FREEZE_LIMIT_SECONDS):
                    may_start.set()
                    await asyncio.wait([taking])
            may_start.set()
            await taking
        finally:
            await cancel_and_wait(taking)
        return started_at

    def _take(self, roots: Sequence[Path], name: str) -> None:
        pairs = [(root / DATA, root / SNAPSHOTS / name) for root in roots]
        with contextlib.ExitStack() as cleanup:
            for data, snapshot in pairs:
                cleanup.callback(self.images.delete, snapshot)
                self.images.snapshot(data, snapshot)
            if any(self.images.has_changed(*pair) for pair in pairs[:-1]):
                raise DiskImageError(
                    "the volumes of the pod changed between their snapshots. Either the disk is too busy, or "
                    "a program that cannot be frozen writes to them"
                )
            cleanup.pop_all()


async def _write_back(roots: Sequence[Path]) -> None:
    """Write cached data while the pods still run, until little remains for the snapshots to write."""
    now = asyncio.get_running_loop().time
    for _ in range(MAX_SYNCS):
        started_at = now()
        for root in roots:
            await asyncio.to_thread(sync_file_system, root)
        if now() - started_at < QUICK_SYNC_SECONDS:
            return
