"""Stores the copies that the primary of one volume sends, and turns the newest one into the volume's data."""

import asyncio
import contextlib
import logging
from collections.abc import AsyncIterator, Callable, Sequence
from functools import partial
from pathlib import Path

from msgspec.structs import replace

from edgekube.agent.kubelet.local_volumes.base import VolumeHandle
from edgekube.agent.kubelet.local_volumes.disk_images.base import (
    DATA,
    SNAPSHOTS,
    DiskImageError,
    DiskImages,
    snapshots_in,
)
from edgekube.agent.kubelet.local_volumes.origin import accepted_origin
from edgekube.agent.kubelet.local_volumes.standby import directories
from edgekube.agent.kubelet.local_volumes.standby.protocol import (
    Begin,
    Channel,
    Commit,
    CopyError,
    Data,
    Pass,
    Snapshot,
    Stored,
    snapshot_prefix,
)
from edgekube.agent.kubelet.local_volumes.standby.space import DiskFull, WritePacer
from edgekube.agent.kubelet.local_volumes.standby.store import Copy, CopyStore
from edgekube.api.edge.local_volumes import primary_of
from edgekube.lib.aio import finish_in_thread
from edgekube.lib.filesystem.beneath import remove_path
from edgekube.lib.filesystem.files import sync_file_system
from edgekube.lib.filesystem.mounts import unmount_images

log = logging.getLogger(__name__)

MAX_REQUEST_BYTES = 64 << 10
MAX_FAILED_UPDATES = 3
"""After this many streams in a row could not be applied, the standby requests a full copy."""


class Intake:
    """The copies of one volume in one epoch. The methods can raise EdgekubeError or OSError."""

    def __init__(self, handle: VolumeHandle, images: DiskImages) -> None:
        self._handle = handle
        self._images = images
        self._epoch = handle.volume.spec.epoch
        self._store = CopyStore(handle.private_dir)
        self._failed_updates = 0

    def is_complete(self) -> bool:
        """Return whether this node has an intact copy of this epoch or a later one. This method blocks."""
        copy = self._store.newest()
        return copy is not None and copy.epoch >= self._epoch and bool(self._intact_id(copy))

    def offer(self) -> Stored:
        """Return the copy on which the primary can build. This method blocks."""
        copy = self._store.newest()
        if copy and copy.epoch > self._epoch:
            raise CopyError(
                f"the standby has newer data (epoch {copy.epoch}) than the primary (epoch {self._epoch}). "
                f"Run `edgekube volume use-standby` to use it, or delete {self._store.folder} on the standby"
            )
        if copy is None or self._failed_updates >= MAX_FAILED_UPDATES:
            return Stored("")
        return Stored(self._intact_id(copy), is_outdated=copy.epoch < self._epoch)

    async def receive(self, channel: Channel, find_siblings: Callable[[Sequence[str]], list[Path]]) -> Copy:
        """Receive a copy, and return it when the primary requests its commit.

        Args:
            find_siblings: Returns the private directories of the volumes with the given names.
        """
        request: Snapshot | Begin = await channel.receive(Snapshot, Begin, max_bytes=MAX_REQUEST_BYTES)
        origin = request.origin and accepted_origin(request.origin, self._handle.volume)
        previous = await finish_in_thread(self._settle)
        if not isinstance(request, Snapshot):
            return replace(await self._receive_directory(channel), origin=origin)
        siblings = find_siblings(request.siblings)
        try:
            receive = partial(self._receive_snapshot, channel, request)
            copy = await self._handle.space.reserve.keep_during(receive, expected_bytes=request.size_bytes)
        except Exception as error:
            self._failed_updates += isinstance(error, DiskImageError)
            with contextlib.suppress(DiskImageError, OSError):
                await finish_in_thread(self._settle)
                if isinstance(error, DiskFull):
                    await finish_in_thread(self._trim)
            if isinstance(error, DiskFull) and previous and not request.is_incremental:
                raise DiskFull(
                    f"{error}. This full copy must fit next to the old one. To delete the old one first, run "
                    "`edgekube volume unprotect` and then `edgekube volume protect`"
                ) from error
            raise
        self._failed_updates = 0
        copy = replace(copy, origin=origin)
        if siblings:
            await finish_in_thread(partial(self._store.prepare, copy, siblings))
        await channel.send(Stored(copy.id))
        await channel.receive(Commit)
        return copy

    def commit(self, copy: Copy) -> None:
        """Make the result of `receive` the newest copy, and delete the previous one. This method blocks."""
        self._store.commit(copy)
        remove_path(self._store.partial)
        self._settle()

    def discard_incomplete(self) -> None:
        """Delete the remains of interrupted copies. No copy may be running. This method blocks."""
        remove_path(self._store.partial)
        if self._store.is_decided():
            self._settle()

    def promote(self) -> Path:
        """Return the image or the directory of the newest copy, ready for pods. This method blocks."""
        copy = self._settle()
        if copy is None:
            raise CopyError(f"this node has no complete standby copy in {self._store.folder}")
        path = self._store.path_of(copy)
        if path.is_file() and copy.id:
            root = self._mount(path)
            self._images.snapshot(root / SNAPSHOTS / copy.id, root / DATA, is_writable=True)
        return path

    def _intact_id(self, copy: Copy) -> str:
        path = self._store.path_of(copy)
        if path.is_dir():
            return copy.id if copy.id == directories.id_of(path) else ""
        primary = primary_of(self._handle.volume)
        try:
            root = self._mount(path)
            # A former primary still has the snapshot that it last sent to the new one.
            found = snapshots_in(root, copy.id or snapshot_prefix(primary.node if primary else ""))
            return found[0].name if found and not self._images.has_errors(root) else ""
        except (DiskImageError, OSError) as error:
            log.warning("cannot use the standby copy in %s, so it will be replaced: %s", path, error)
            return ""

    def _mount(self, image: Path) -> Path:
        if not self._images.is_working(image):
            unmount_images(image)
        return self._images.mount(image)

    def _settle(self) -> Copy | None:
        """Delete everything except the newest copy, and return that."""
        copy = self._store.settle()
        if copy and copy.id and (image := self._store.newest_image()):
            # A damaged image must not prevent its own replacement.
            with contextlib.suppress(DiskImageError, OSError):
                root = self._mount(image)
                for each in (root / DATA, *snapshots_in(root)):
                    if each.name != copy.id:
                        self._images.delete(each)
        return copy

    def _trim(self) -> None:
        if image := self._store.newest_image():
            self._images.trim(self._mount(image))

    async def _receive_snapshot(self, channel: Channel, request: Snapshot) -> Copy:
        image, root = await finish_in_thread(partial(self._image_for, request))
        pacer = WritePacer(root)

        async def stream() -> AsyncIterator[bytes]:
            while data := (await channel.receive(Data)).data:
                yield data
                if await pacer.count(len(data)):
                    await self._handle.space.reserve.require()

        await self._images.receive(root / SNAPSHOTS / request.id, stream(), is_urgent=request.is_urgent)
        await asyncio.to_thread(sync_file_system, root)
        return Copy(id=request.id, epoch=self._epoch, location=image.name)

    def _image_for(self, request: Snapshot) -> tuple[Path, Path]:
        """Return an image and its root. A full copy gets a new image, because the old one may be damaged."""
        if request.is_incremental and (image := self._store.newest_image()):
            return image, self._mount(image)
        image = self._store.new_location()
        return image, self._images.create(image)

    async def _receive_directory(self, channel: Channel) -> Copy:
        store = self._store
        await finish_in_thread(partial(store.partial.mkdir, parents=True, exist_ok=True))
        await channel.send(Stored(await asyncio.to_thread(directories.id_of, store.partial)))
        is_complete = False
        try:
            while isinstance(request := await channel.receive(Pass, Commit), Pass):
                is_complete = await directories.receive_pass(
                    channel, request, directory=store.partial, reserve=self._handle.space.reserve
                )
        except DiskFull:
            await finish_in_thread(partial(remove_path, store.partial))
            raise
        if not is_complete:
            raise CopyError("the copy is incomplete")
        return await finish_in_thread(self._complete_directory)

    def _complete_directory(self) -> Copy:
        path = self._store.partial.rename(self._store.new_location())
        sync_file_system(path)
        return Copy(id=directories.id_of(path), epoch=self._epoch, location=path.name)
