"""Measures the backups, and limits the space that one volume or the pushed images can take."""

from collections import Counter
from dataclasses import dataclass

from edgekube.server.backups.images import CHUNKS
from edgekube.server.backups.rclone import Rclone
from edgekube.server.backups.repository import FOLDERS
from edgekube.server.images.replication import CHUNK_BYTES

MAX_FILE_BYTES = 128 << 20
SHARE_PERCENT = 80
"""One volume's share of the room that all other backups leave. The rest lets those backups continue."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Usage:
    """The sizes of one volume's backups and of all other backups."""

    own_bytes: int
    other_bytes: int

    def allowance(self, limit: int) -> int:
        """Return the size to which the volume's backups may grow if all backups have this limit."""
        return (limit - self.other_bytes) * SHARE_PERCENT // 100


class Space:
    """Lists the destination once for each backup, and then counts the uploads through this server."""

    def __init__(self, files: Rclone) -> None:
        self._files = files
        self._uploaded = Counter[str]()
        self._measured: dict[str, tuple[str, Usage, Counter[str]]] = {}

    async def total_bytes(self) -> int:
        """Return the space that all backups use."""
        return await self._size_of("server", "volumes", CHUNKS)

    async def measure(self, volume: str) -> Usage:
        """Return the present usage of a volume."""
        own = await self._size_of(*(f"volumes/{volume}/{folder}" for folder in FOLDERS))
        return Usage(own_bytes=own, other_bytes=max(0, await self.total_bytes() - own))

    async def measure_images(self) -> Usage:
        """Return the present usage of the pushed images, which together count as one volume."""
        return Usage(
            own_bytes=await self._size_of(CHUNKS), other_bytes=await self._size_of("server", "volumes")
        )

    async def are_images_at_limit(self, limit: int) -> bool:
        """Return whether the stored images may leave no room for another chunk with its encryption."""
        usage = await self.measure_images()
        return usage.own_bytes > max(0, usage.allowance(limit) - 2 * CHUNK_BYTES)

    async def reserve(self, volume: str, size: int, *, attempt: str, limit: int) -> bool:
        """Count an upload, or return False if it does not fit. `attempt` identifies the backup."""
        if volume not in self._measured or self._measured[volume][0] != attempt:
            earlier = self._uploaded.copy()
            self._measured[volume] = (attempt, await self.measure(volume), earlier)
        _, measured, earlier = self._measured[volume]
        added = self._uploaded - earlier
        usage = Usage(
            own_bytes=measured.own_bytes + added[volume],
            other_bytes=measured.other_bytes + added.total() - added[volume],
        )
        if usage.own_bytes + size > usage.allowance(limit):
            return False
        self._uploaded[volume] += size
        return True

    async def _size_of(self, *folders: str) -> int:
        return sum([sum((await self._files.sizes(each)).values()) for each in folders])
