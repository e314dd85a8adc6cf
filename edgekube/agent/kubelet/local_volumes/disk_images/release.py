"""Frees the space that copies and backups hold, when the disk of a primary or a standby is almost full.

A snapshot keeps every block that the app has since overwritten or deleted. An early copy replaces it cheaply.
If that does not help in time, the snapshot is deleted, and its standby then needs a full copy. A standby
deletes only incomplete copies.
"""

import asyncio
import contextlib
import logging
import math
from collections.abc import Callable
from functools import partial
from pathlib import Path

from edgekube.agent.kubelet.local_volumes.disk_images.base import (
    BACKUP_PREFIX,
    COPY_PREFIX,
    DATA,
    DiskImages,
    snapshots_in,
)
from edgekube.agent.kubelet.local_volumes.handle import NodeVolume
from edgekube.agent.kubelet.local_volumes.space_guard import TIGHT_POLL_SECONDS, FreeSpace
from edgekube.agent.kubelet.local_volumes.standby.intake import Intake
from edgekube.agent.kubelet.local_volumes.standby.protocol import snapshot_prefix
from edgekube.api.edge.local_volumes import LocalVolumeSpec, VolumeNodeStatus
from edgekube.lib.aio import finish_in_thread
from edgekube.lib.errors import EdgekubeError

log = logging.getLogger(__name__)

GRACE_SECONDS = 20.0
"""The time in which an early copy, a trim or the cleanup of an image pull may end a shortage."""
REPEAT_SECONDS = 60.0
MAX_TRIMS = 6
MIN_PROGRESS_BYTES = 1 << 20
FULL_COPY_BYTES_PER_SECOND = 100_000
"""Limits the wear from the full copies that shortages cause to about 9 GB per day."""
MIN_PAUSE_SECONDS = 120.0
MAX_PAUSE_SECONDS = 24 * 3600.0


def needs_early_copy(space: FreeSpace, *, most_free_bytes: int) -> bool:
    """Return whether to copy now. `most_free_bytes` is the maximum since the last early copy."""
    return space.is_tight and most_free_bytes - space.free_bytes > space.limit_bytes // 5


def needs_release(space: FreeSpace, *, short_seconds: float) -> bool:
    """Return whether a shortage is too long or too severe to wait for an early copy."""
    return space.is_short and (short_seconds >= GRACE_SECONDS or space.free_bytes < space.limit_bytes // 2)


def is_worth_deleting(space: FreeSpace, *, held_bytes: int) -> bool:
    """Return whether snapshots hold enough space to justify a full copy, which may not fit on the standby."""
    return space.is_short and held_bytes >= space.limit_bytes // 20


def plan_order(spec: LocalVolumeSpec, status: VolumeNodeStatus) -> list[str]:
    """Return the prefixes of a primary's snapshots, starting with those that are likely to be the oldest."""
    failing = {each.node for each in status.standbys if each.error}
    working = {each.node for each in spec.placements if each.role == "Standby"} - failing
    return [
        *map(snapshot_prefix, sorted(failing)),
        BACKUP_PREFIX,
        *map(snapshot_prefix, sorted(working)),
        COPY_PREFIX,  # Former standbys.
    ]


def plan_full_copy(*, now: float, previous: float, size_bytes: int) -> float:
    """Return the earliest time for the full copy after a shortage, given the previous result."""
    spacing = min(size_bytes / FULL_COPY_BYTES_PER_SECOND, MAX_PAUSE_SECONDS)
    return max(now + MIN_PAUSE_SECONDS, min(previous, now) + spacing)


class SpaceRelease:
    """Watches the disk of one volume.

    Args:
        find_image: Returns the image and its root directory, or None if it is not in use. It may block.
    """

    def __init__(
        self, handle: NodeVolume, images: DiskImages, *, find_image: Callable[[], tuple[Path, Path] | None]
    ) -> None:
        self._handle = handle
        self._guard = handle.space
        self._images = images
        self._find_image = find_image
        self._now = asyncio.get_running_loop().time

    async def run(self) -> None:
        """Run until canceled."""
        while True:
            with self._guard.delaying_eviction():
                await self._until_release_is_needed()
                await self._release()
                space = await self._guard.measure()
            released_at = self._now()
            while space.is_short:
                await asyncio.sleep(TIGHT_POLL_SECONDS)
                # The owner can end a shortage by deleting files that a snapshot keeps, or with a move.
                if self._now() - released_at >= REPEAT_SECONDS and not self._handle.volume.spec.transition:
                    await self._release()
                    released_at = self._now()
                space = await self._guard.measure()

    async def _until_release_is_needed(self) -> None:
        most_free_bytes = 0
        short_since = math.inf
        while True:
            space = await self._guard.measure()
            short_since = min(short_since, self._now()) if space.is_short else math.inf
            if needs_release(space, short_seconds=self._now() - short_since):
                return
            most_free_bytes = max(most_free_bytes, space.free_bytes)
            if needs_early_copy(space, most_free_bytes=most_free_bytes):
                most_free_bytes = space.free_bytes
                self._request_copy()
            if space.is_short:
                await self._trim()
                await asyncio.sleep(TIGHT_POLL_SECONDS)
            else:
                await self._guard.wait(space)

    def _request_copy(self) -> None:
        self._guard.early_copies += 1
        self._handle.notify()

    async def _release(self) -> None:
        handle = self._handle
        is_primary = handle.placement.role == "Primary"
        delete = self._delete_snapshots if is_primary else self._delete_incomplete_copies
        await self._trim()
        for prefix in plan_order(handle.volume.spec, handle.status) if is_primary else [COPY_PREFIX]:
            if not (await self._guard.measure()).is_short:
                return
            try:
                await delete(prefix)
            except (EdgekubeError, OSError) as error:
                log.warning("cannot free the space of the volume %s: %s", handle.volume.metadata.name, error)

    async def _delete_incomplete_copies(self, prefix: str) -> None:
        async with self._guard.stopped(prefix):
            await finish_in_thread(Intake(self._handle, self._images).discard_incomplete)
        await self._trim_deleted()

    async def _delete_snapshots(self, prefix: str) -> None:
        guard = self._guard
        found = await finish_in_thread(self._find_image)
        if found is None or not await finish_in_thread(partial(self._outdated, found[1], prefix)):
            return
        _, root = found
        held_bytes = await finish_in_thread(partial(self._images.snapshot_bytes, root))
        if not is_worth_deleting(await guard.measure(), held_bytes=held_bytes):
            return
        async with guard.stopped(prefix):
            for snapshot in await finish_in_thread(partial(self._outdated, root, prefix)):
                await finish_in_thread(partial(self._images.delete, snapshot))
                log.info("deleted the snapshot %s, because the disk is almost full", snapshot)
            await self._trim_deleted()
            if prefix == BACKUP_PREFIX:
                guard.abandoned_backup = self._handle.volume.spec.backup_request
                return
            guard.paused_until[prefix] = plan_full_copy(
                now=self._now(),
                previous=guard.paused_until.get(prefix, -math.inf),
                size_bytes=await asyncio.to_thread(self._images.used_bytes, root),
            )
        self._request_copy()  # Its failure reports the pause.

    def _outdated(self, root: Path, prefix: str) -> list[Path]:
        """Return the snapshots that differ from the data. The others take no space."""
        outdated = []
        for snapshot in snapshots_in(root, prefix):
            with contextlib.suppress(EdgekubeError, FileNotFoundError):  # A copy has just deleted it.
                if self._images.has_changed(root / DATA, snapshot):
                    outdated.append(snapshot)
        return outdated

    async def _trim_deleted(self) -> None:
        """Trim for as long as that helps, because a slow card frees a large snapshot in several steps."""
        before = await self._guard.measure()
        for _ in range(MAX_TRIMS):
            await self._trim()
            space = await self._guard.measure()
            if not space.is_short or space.free_bytes < before.free_bytes + MIN_PROGRESS_BYTES:
                return
            before = space

    async def _trim(self) -> None:
        with contextlib.suppress(EdgekubeError, OSError):  # The periodic trim reports a lasting failure.
            if found := await finish_in_thread(self._find_image):
                await finish_in_thread(partial(self._images.trim, found[1]))
