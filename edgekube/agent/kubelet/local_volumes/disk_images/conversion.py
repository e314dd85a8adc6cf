"""Moves the files of a plain directory into a disk image, when an existing volume becomes protected.

The files are copied while the pods run. The worker then stops the pods, and calls `finish` to copy the files
that have changed meanwhile. Until the image is complete, the directory remains the volume's data.

The volumes of a pod wait for each other's first pass, so that the pod stops once. They do not wait for a
volume whose pass has failed, because it may need the space that they release when they finish.
"""

import asyncio
import contextlib
import itertools
from functools import partial
from pathlib import Path

from edgekube.agent.kubelet.local_volumes.disk_images.base import DATA, DiskImageError, DiskImages
from edgekube.agent.kubelet.local_volumes.handle import NodeVolume
from edgekube.agent.kubelet.local_volumes.standby import directories
from edgekube.agent.kubelet.local_volumes.standby.protocol import MAX_ERROR_LENGTH
from edgekube.agent.kubelet.local_volumes.standby.scan import Scan
from edgekube.agent.kubelet.local_volumes.standby.space import DiskFull
from edgekube.api.edge.volume_settings import ALLOW_CONVERSION
from edgekube.lib.aio import finish_in_thread
from edgekube.lib.backoff import Backoff
from edgekube.lib.errors import EdgekubeError
from edgekube.lib.fair_queue import FairQueue
from edgekube.lib.filesystem.files import sync_file_system
from edgekube.lib.filesystem.mounts import is_mounted

POLL_SECONDS = 2.0
UNREPORTED_WAIT_SECONDS = 60.0
CONSENT_USED = (
    f"a retry needs a new consent, so first remove the annotation {ALLOW_CONVERSION} from the pod's claims. "
    "The conversion failed after the pod had stopped"
)


class Conversion:
    """Converts one volume, and reports why it cannot.

    Args:
        retries: The queue of all conversions on this node. Volumes that fit on the disk one at a time
            would otherwise keep failing together.
    """

    def __init__(self, handle: NodeVolume, images: DiskImages, *, retries: FairQueue) -> None:
        self._retries = retries
        self._handle = handle
        self._images = images
        self._backoff = Backoff[None](first=15.0, limit=1800.0)
        self._retry_at = 0.0
        self._contents: Scan | None = None
        self._final_error = ""
        self._has_copied = False

    @property
    def is_prepared(self) -> bool:
        """Whether the worker must stop the pods and call `finish`."""
        is_waiting = any(each.needs_first_pass for each in self._group())
        return self._has_copied and not (is_waiting or self._uninterruptible_pods())

    async def run(self) -> None:
        """Copy the files while the pods run, and then wake the worker. Run until canceled."""
        for sibling in self._group():
            sibling.request_check()  # The consent for this volume also applies to it.
        try:
            await self._wait_for_new_consent()
            while True:
                await asyncio.sleep(self._retry_at - asyncio.get_running_loop().time())
                self._handle.needs_first_pass = True
                namespace = self._handle.volume.spec.claim_namespace
                async with self._retries.slot(namespace) if self._retry_at else contextlib.nullcontext():
                    await self._run_first_pass()
                self._handle.needs_first_pass = False
                if self._has_copied:
                    await self._keep_image()
        finally:
            self._has_copied = False

    async def finish(self) -> None:
        """Copy the last changes, and replace the directory. No pod may run. A failure is only reported."""
        disk = self._handle.disk
        try:
            data = await finish_in_thread(partial(self._images.mount, disk.new_image)) / DATA
            await self._copy(data, base=self._contents, is_final=True)
            await self._handle.verify()
            await finish_in_thread(disk.finish_conversion)
        except (EdgekubeError, OSError) as error:
            await self._fail(error, self._backoff.next(None))
            if self._handle.has_consent:
                self._final_error = f"{CONSENT_USED}: {error}"
                with contextlib.suppress(OSError):  # The failure then counts until the agent restarts.
                    await finish_in_thread(disk.failed_conversion.touch)
        self._contents = None

    def forget_failure(self) -> None:
        """Let the next consent stop the pods again."""
        self._final_error = ""

    async def _wait_for_new_consent(self) -> None:
        """Wait while the present consent is one with which the pods were already stopped in vain."""
        handle = self._handle
        has_failed = await finish_in_thread(handle.disk.failed_conversion.exists)
        if has_failed or self._final_error:
            handle.needs_first_pass = False
            while handle.has_consent:
                handle.report(disk_image_error=(self._final_error or CONSENT_USED)[:MAX_ERROR_LENGTH])
                await asyncio.sleep(UNREPORTED_WAIT_SECONDS)

    async def _run_first_pass(self) -> None:
        try:
            data = await finish_in_thread(self._new_image)
            self._contents = await self._copy(data, base=None, is_final=False)
        except (EdgekubeError, OSError) as error:
            await self._fail(error, self._backoff.next(None))
        else:
            self._has_copied = True

    async def _copy(self, data: Path, *, base: Scan | None, is_final: bool) -> Scan | None:
        handle = self._handle

        async def copy() -> Scan | None:
            contents = await directories.copy_locally(
                handle.directory, data, reserve=handle.space.reserve, base=base, is_final=is_final
            )
            await asyncio.to_thread(sync_file_system, data)
            return contents

        return await handle.space.unless_short(copy)

    async def _keep_image(self) -> None:
        """Wait for the final pass, unless the pods need the space of the new image first."""
        try:
            await self._handle.space.unless_short(self._wake_worker)
        except DiskFull as error:
            self._has_copied = False
            await self._fail(error, self._backoff.next(None))

    def _group(self) -> list[NodeVolume]:
        volumes = (self._handle, *self._handle.siblings())
        return [each for each in volumes if each.needs_conversion and not each.needs_consent]

    def _uninterruptible_pods(self) -> list[str]:
        return [pod for each in self._group() for pod in each.uninterruptible_pods()]

    async def _wake_worker(self) -> None:
        """Keep waking the pod's workers until canceled, and report pods that delay them for long."""
        for polls in itertools.count():
            if self.is_prepared:
                for each in self._group():
                    each.request_check()
            elif (pods := self._uninterruptible_pods()) and polls * POLL_SECONDS >= UNREPORTED_WAIT_SECONDS:
                message = f"the conversion waits until the pod {pods[0]} has ended, because it cannot restart"
                self._handle.report(disk_image_error=message)
            await asyncio.sleep(POLL_SECONDS)

    def _new_image(self) -> Path:
        disk = self._handle.disk
        if disk.directory.is_symlink() or is_mounted(disk.directory):
            raise DiskImageError(
                f"{disk.directory} is a link or a mount point. Mount its disk at a parent directory instead"
            )
        disk.remove_new_image()
        return self._images.create(disk.new_image) / DATA

    async def _fail(self, error: Exception, delay_seconds: float) -> None:
        self._retry_at = asyncio.get_running_loop().time() + delay_seconds
        self._handle.report(disk_image_error=str(error)[:MAX_ERROR_LENGTH])
        with contextlib.suppress(OSError):
            await finish_in_thread(self._handle.disk.remove_new_image)
