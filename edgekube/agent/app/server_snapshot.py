"""Keep the encrypted snapshot that a server sends, so that this node can replace that server.

The node has no key for the file. It only stores the bytes, and proves that with their checksum. See
`edgekube.server.snapshots.node_copies` for the server's side.
"""

import asyncio
import hashlib
import os
import shutil
from pathlib import Path

from edgekube.lib.errors import EdgekubeError
from edgekube.lib.filesystem.files import sync_folder
from edgekube.protocol.base import SERVER_SNAPSHOT, STDOUT, Stream, StreamHandler, StreamRequest

RESERVED_BYTES = 100 << 20
"""The disk space that must remain for pods."""


class SnapshotNotStored(EdgekubeError):
    """The node did not store a new snapshot, and has kept the previous one."""


class SnapshotKeeper:
    """Stores the snapshot of a SERVER_SNAPSHOT stream in `file`, and passes all other streams to `others`."""

    def __init__(self, file: Path, others: StreamHandler) -> None:
        self._file = file
        self._partial = file.with_suffix(".partial")
        self._others = others
        self._lock = asyncio.Lock()

    async def serve(self, request: StreamRequest, stream: Stream) -> None:
        """Serve one stream."""
        if request.kind != SERVER_SNAPSHOT:
            await self._others(request, stream)
            return
        async with self._lock:
            if not request.uid:
                await asyncio.to_thread(self._file.unlink, missing_ok=True)
            stored = await asyncio.to_thread(_checksum_on_disk, self._file)
            await stream.send(STDOUT, stored.encode())
            if stored != request.uid:
                await self._receive(request, stream)
                await stream.send(STDOUT, request.uid.encode())

    async def _receive(self, request: StreamRequest, stream: Stream) -> None:
        remaining = request.limit_bytes or 0
        try:
            await asyncio.to_thread(self._begin, remaining)
            while remaining > 0 and (frame := await stream.receive()):
                _, data = frame
                await asyncio.to_thread(self._append, data)
                remaining -= len(data)
            await asyncio.to_thread(self._install, request.uid)
        finally:
            await asyncio.to_thread(self._partial.unlink, missing_ok=True)

    def _begin(self, size: int) -> None:
        self._partial.unlink(missing_ok=True)
        if shutil.disk_usage(self._file.parent).free < size + RESERVED_BYTES:
            raise SnapshotNotStored("the disk is too full")
        self._partial.touch(mode=0o600)

    def _append(self, data: bytes) -> None:
        with self._partial.open("ab") as file:
            file.write(data)

    def _install(self, checksum: str) -> None:
        with self._partial.open("rb") as file:
            os.fsync(file.fileno())
        if _checksum_on_disk(self._partial) != checksum:
            raise SnapshotNotStored("the snapshot was damaged when it was read back from the disk")
        self._partial.replace(self._file)
        sync_folder(self._file.parent)


def _checksum_on_disk(path: Path) -> str:
    """Return the SHA-256 hash of a file, or "" if it is missing or unreadable."""
    try:
        with path.open("rb") as file:
            # The page cache would hide what the SD card has really stored.
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
            return hashlib.file_digest(file, "sha256").hexdigest()
    except OSError:
        return ""
