"""Limits the disk space that the pushes of one namespace use on a server."""

import asyncio
from collections import defaultdict
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field

from edgekube.api.edge.pushed_images import repository_namespace
from edgekube.api.errors import InsufficientStorage
from edgekube.api.quantity import parse_size
from edgekube.api.resource import Key
from edgekube.api.types import core_v1
from edgekube.api.validation.cluster.namespace import MAX_PUSHED_BYTES
from edgekube.client.control.object_cache import Lister
from edgekube.server.images.storage import RESERVED_FRACTION, ImageStorage

MEASUREMENT_SECONDS = 10.0
"""The time for which a measurement is reused, so that not every chunk of an upload causes one."""


def plan_default_limit(used_bytes: int, *, total_bytes: int, free_bytes: int) -> int:
    """Return a quarter of the disk, but at most half of the space that the namespace could fill."""
    available = used_bytes + free_bytes - int(total_bytes * RESERVED_FRACTION)
    return max(0, min(total_bytes // 4, available // 2))


@dataclass(slots=True)
class _Account:
    stored_bytes: int = 0
    """The last measurement, plus the writes that have ended since it began."""
    pending_bytes: int = 0
    default_limit: int = 0
    expires_at: float = float("-inf")
    lock: asyncio.Lock = field(default_factory=asyncio.Lock)


class PushQuota:
    """Counts the blobs, the unfinished uploads and the writes in progress of each repository."""

    def __init__(self, storage: ImageStorage, namespaces: Lister[core_v1.Namespace]) -> None:
        self._storage = storage
        self._namespaces = namespaces
        self._accounts = defaultdict[str, _Account](_Account)

    @asynccontextmanager
    async def reserve(self, repository: str, size_bytes: int) -> AsyncIterator[None]:
        """Count bytes while the block writes them. Raise InsufficientStorage if there is no room."""
        await asyncio.to_thread(self._storage.require_space, size_bytes)
        account = self._accounts[repository]
        async with account.lock:
            now = asyncio.get_running_loop().time()
            if now >= account.expires_at or size_bytes > self._room(repository):
                await self._measure(repository)
            if size_bytes > self._room(repository):
                limit = self._limit(repository)
                namespace = repository_namespace(repository)
                raise InsufficientStorage(
                    f"the pushed images of the namespace {namespace} would exceed their limit of "
                    f"{limit / 2**20:.0f} MiB. Unfinished pushes count for up to three hours. Delete images, "
                    f"or have an administrator run: kubectl annotate --overwrite namespace {namespace} "
                    f"{MAX_PUSHED_BYTES}={2 * (limit >> 30) + 2}Gi"
                )
            account.pending_bytes += size_bytes
        try:
            yield
        finally:
            account.pending_bytes -= size_bytes
            account.stored_bytes += size_bytes

    async def _measure(self, repository: str) -> None:
        account = self._accounts[repository]
        before = account.stored_bytes
        used = await asyncio.to_thread(self._storage.used_bytes, repository)
        total, free = await asyncio.to_thread(self._storage.disk_bytes)
        account.stored_bytes += used - before
        account.default_limit = plan_default_limit(used, total_bytes=total, free_bytes=free)
        account.expires_at = asyncio.get_running_loop().time() + MEASUREMENT_SECONDS

    def _room(self, repository: str) -> int:
        account = self._accounts[repository]
        return self._limit(repository) - account.stored_bytes - account.pending_bytes

    def _limit(self, repository: str) -> int:
        if found := self._namespaces.get(Key("", repository_namespace(repository))):
            with suppress(KeyError, ValueError):
                return parse_size(found.metadata.annotations[MAX_PUSHED_BYTES])
        return self._accounts[repository].default_limit
