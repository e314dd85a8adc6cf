"""Detects damage in the disk image of a primary or a standby, and returns its unused space to the disk.

Btrfs counts each bad block that a pod, a copy or a backup reads. A scrub finds the others.
"""

import asyncio
import time
from functools import partial
from pathlib import Path

from edgekube.agent.kubelet.local_volumes.disk_images.base import (
    BACKUP_PREFIX,
    COPY_PREFIX,
    DiskImages,
    snapshots_in,
)
from edgekube.agent.kubelet.local_volumes.disk_images.release import SpaceRelease
from edgekube.agent.kubelet.local_volumes.handle import NodeVolume
from edgekube.agent.kubelet.local_volumes.standby.protocol import MAX_ERROR_LENGTH
from edgekube.agent.kubelet.local_volumes.standby.store import CopyStore
from edgekube.lib.aio import finish_in_thread
from edgekube.lib.errors import EdgekubeError
from edgekube.lib.filesystem.disk_usage import BLOCK_BYTES
from edgekube.lib.health_checks import keep_reporting
from edgekube.lib.problems import Problem
from edgekube.lib.supervisor import Component, Restart, supervise

CHECK_SECONDS = 30.0
SCRUB_CHECK_SECONDS = 3600.0
"""A damaged image is scrubbed at this interval, so that the problem ends after the file was replaced."""
SCRUB_INTERVAL_SECONDS = 30 * 86400
SCRUB_MARKER = "scrubbed"
MIN_TRIM_BYTES = 64 << 20


class Maintenance:
    """Maintains the image that a node has in its current role."""

    def __init__(self, handle: NodeVolume, images: DiskImages) -> None:
        self._handle = handle
        self._images = images
        self._is_primary = handle.placement.role == "Primary"
        self._unused_after_trim = 0
        self._scrub_error = ""

    async def run(self) -> None:
        """Run until canceled."""
        release = SpaceRelease(self._handle, self._images, find_image=self._find)
        warn = partial(keep_reporting, self._find_low_space, interval_seconds=CHECK_SECONDS)
        await supervise(
            Component("space-release", release.run, restart=Restart.WITH_PARENT),
            Component("space-warning", warn, restart=Restart.WITH_PARENT),
            Component("image-checks", self._keep_checking, restart=Restart.WITH_PARENT),
            Component("scrubs", self._keep_scrubbing, restart=Restart.WITH_PARENT),
        )

    async def _find_low_space(self) -> list[Problem]:
        """Warn early, because an app cannot free the space of an image at once."""
        spec = self._handle.volume.spec
        if not self._is_primary or spec.retention or not (await self._handle.space.measure()).is_tight:
            return []
        message = f"The claim {spec.claim_namespace}/{spec.claim_name} is in a disk image."
        return [Problem(reason="VolumeDiskLow", message=message)]

    async def _keep_checking(self) -> None:
        while True:
            problem = self._scrub_error
            try:
                found = await finish_in_thread(self._find)
                is_damaged = found is not None and await asyncio.to_thread(self._images.has_errors, found[1])
                self._handle.report(is_damaged=is_damaged)
                if found:
                    await finish_in_thread(partial(self._manage_space, *found))
                elif self._is_primary:
                    self._handle.needs_check.set()
            except (EdgekubeError, OSError) as error:
                problem = str(error)
            self._handle.report(disk_image_error=problem[:MAX_ERROR_LENGTH])
            await asyncio.sleep(CHECK_SECONDS)

    async def _keep_scrubbing(self) -> None:
        while True:
            await asyncio.sleep(SCRUB_CHECK_SECONDS)
            try:
                found = await finish_in_thread(self._find)
                if found is not None and await finish_in_thread(partial(self._is_scrub_due, found[1])):
                    await self._images.scrub(found[1])
                    await finish_in_thread((found[1] / SCRUB_MARKER).touch)
                self._scrub_error = ""
            except (EdgekubeError, OSError) as error:
                self._scrub_error = str(error)

    def _find(self) -> tuple[Path, Path] | None:
        """Return the image and its root directory if it is in use. Its users report why it is not."""
        handle = self._handle
        image = handle.image if self._is_primary else CopyStore(handle.private_dir).newest_image()
        if image and image.exists() and self._images.is_working(image):
            return image, self._images.mount(image)
        return None

    def _is_scrub_due(self, root: Path) -> bool:
        """Return whether a scrub is due. The date is stored, because many boards are turned off at night."""
        marker = root / SCRUB_MARKER
        is_recent = marker.exists() and abs(time.time() - marker.stat().st_mtime) < SCRUB_INTERVAL_SECONDS
        return not is_recent or self._images.has_errors(root)

    def _manage_space(self, image: Path, root: Path) -> None:
        try:
            self._free_space(image, root)
        finally:
            if self._is_primary:
                self._images.match_free_space(root)

    def _free_space(self, image: Path, root: Path) -> None:
        for snapshot in snapshots_in(root) if self._is_primary else ():
            spec = self._handle.volume.spec
            has_standby = any(each.role == "Standby" for each in spec.placements)
            is_copy = snapshot.name.startswith(COPY_PREFIX) and has_standby
            if not (is_copy or (snapshot.name.startswith(BACKUP_PREFIX) and spec.backup_request)):
                self._images.delete(snapshot)
        # Filling a hole costs a write to the disk's journal, so a busy image keeps some unused space.
        used_bytes = self._images.used_bytes(root)
        unused_bytes = image.stat().st_blocks * BLOCK_BYTES - used_bytes
        if unused_bytes - self._unused_after_trim > max(MIN_TRIM_BYTES, used_bytes // 20):
            self._images.trim(root)
            self._unused_after_trim = image.stat().st_blocks * BLOCK_BYTES - used_bytes
        self._unused_after_trim = min(self._unused_after_trim, unused_bytes)
