"""Measures the backups, and limits the space that one volume or the pushed images can take."""

from collections import Counter
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass, replace

from edgekube.server.backups.images import CHUNKS
from edgekube.server.backups.rclone import Rclone
from edgekube.server.backups.repository import FOLDERS

MAX_FILE_BYTES = 128 << 20
SHARE_PERCENT = 80
"""One volume's share of the room that all other backups leave. The rest lets those backups continue."""
RESERVED_PERCENT = 25
"""The part of the limit that is reserved equally for each namespace, the images and one future namespace."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Usage:
    """The sizes of one volume's backups and of all other backups."""

    own_bytes: int
    other_bytes: int
    namespace: str | None
    """The volume's namespace, or None for the server. The pushed images count as the namespace `CHUNKS`."""
    namespace_bytes: Mapping[str, int]
    """The part of `other_bytes` that is known to belong to each namespace."""

    def allowance(self, limit: int) -> int:
        """Return the size to which the volume's backups may grow if all backups have this limit."""
        reserve, available = self._room(limit)
        # A namespace within its reserve may use that of the future one, but never those of existing ones.
        own_reserve = max(0, reserve - self.namespace_bytes.get(self.namespace or "", 0))
        return max(available - reserve, min(available, own_reserve)) * SHARE_PERCENT // 100

    def server_allowance(self, limit: int) -> int:
        """Return the size to which the server's backups may grow. Within the limit, they get a reserve."""
        reserve, available = self._room(limit)
        return min(max(available, reserve), limit - self.other_bytes)

    def _room(self, limit: int) -> tuple[int, int]:
        """Return the size of one reserve, and the room that other backups and their unused reserves leave."""
        others = [size for name, size in self.namespace_bytes.items() if name != self.namespace]
        # The server has no reserve of its own. It shares that of the future namespace.
        reserve = limit * RESERVED_PERCENT // 100 // (len(others) + (1 if self.namespace is None else 2))
        return reserve, limit - self.other_bytes - sum(max(0, reserve - size) for size in others)


class Space:
    """Lists the destination once for each backup, and then counts the uploads through this server.

    Args:
        namespaces: Returns the namespace of each volume that has a backup, including deleted volumes.
    """

    def __init__(self, files: Rclone, namespaces: Callable[[], Awaitable[Mapping[str, str]]]) -> None:
        self._namespaces = namespaces
        self._files = files
        self._uploaded = Counter[str]()
        self._measured: dict[str, tuple[str, Usage, Counter[str]]] = {}

    async def total_bytes(self) -> int:
        """Return the space that all backups use."""
        return await self._size_of("server", "volumes", CHUNKS)

    async def measure(self, volume: str, namespace: str) -> Usage:
        """Return the present usage of a volume."""
        own = await self._size_of(*(f"volumes/{volume}/{folder}" for folder in FOLDERS))
        return Usage(
            own_bytes=own,
            other_bytes=max(0, await self.total_bytes() - own),
            namespace=namespace,
            namespace_bytes={**await self._by_namespace(without=volume), CHUNKS: await self._size_of(CHUNKS)},
        )

    async def measure_images(self) -> Usage:
        """Return the present usage of the pushed images, which together count as one volume."""
        return Usage(
            own_bytes=await self._size_of(CHUNKS),
            other_bytes=await self._size_of("server", "volumes"),
            namespace=CHUNKS,
            namespace_bytes=await self._by_namespace(),
        )

    async def measure_server(self) -> Usage:
        """Return the present usage of the server's backups."""
        images = await self._size_of(CHUNKS)
        return Usage(
            own_bytes=await self._size_of("server"),
            other_bytes=await self._size_of("volumes") + images,
            namespace=None,
            namespace_bytes={**await self._by_namespace(), CHUNKS: images},
        )

    async def _by_namespace(self, *, without: str = "") -> Counter[str]:
        sizes = Counter[str]()
        for volume, namespace in (await self._namespaces()).items():
            if volume != without:
                sizes[namespace] += await self._size_of(f"volumes/{volume}/data")
        return sizes

    async def reserve(self, volume: str, size: int, *, namespace: str, attempt: str, limit: int) -> bool:
        """Count an upload, or return False if it does not fit. `attempt` identifies the backup."""
        if volume not in self._measured or self._measured[volume][0] != attempt:
            earlier = self._uploaded.copy()
            self._measured[volume] = (attempt, await self.measure(volume, namespace), earlier)
        _, measured, earlier = self._measured[volume]
        added = self._uploaded - earlier
        usage = replace(
            measured,
            own_bytes=measured.own_bytes + added[volume],
            other_bytes=measured.other_bytes + added.total() - added[volume],
        )
        if usage.own_bytes + size > usage.allowance(limit):
            return False
        self._uploaded[volume] += size
        return True

    async def _size_of(self, *folders: str) -> int:
        return sum([sum((await self._files.sizes(each)).values()) for each in folders])
