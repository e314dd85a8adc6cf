"""Limits the disk space that the pushes of one namespace use on a server."""

import asyncio
from collections import defaultdict
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field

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
    """Counts the blobs, the unfinished uploads and the writes in progress of each namespace."""

    def __init__(self, storage: ImageStorage, namespaces: Lister[core_v1.Namespace]) -> None:
        self._storage = storage
        self._namespaces = namespaces
        self._accounts = defaultdict[str, _Account](_Account)

    @asynccontextmanager
    async def reserve(self, namespace: str, size_bytes: int) -> AsyncIterator[None]:
        """Count bytes while the block writes them. Raise InsufficientStorage if there is no room."""
        await asyncio.to_thread(self._storage.require_space, size_bytes)
        account = self._accounts[namespace]
        async with account.lock:
            now = asyncio.get_running_loop().time()
            if now >= account.expires_at or size_bytes > self._room(namespace):
                await self._measure(namespace)
            if size_bytes > self._room(namespace):
                limit = self._limit(namespace)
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

    async def _measure(self, namespace: str) -> None:
        account = self._accounts[namespace]
        before = account.stored_bytes
        used = await asyncio.to_thread(self._storage.used_bytes, namespace)
        total, free = await asyncio.to_thread(self._storage.disk_bytes)
        account.stored_bytes += used - before
        account.default_limit = plan_default_limit(used, total_bytes=total, free_bytes=free)
        account.expires_at = asyncio.get_running_loop().time() + MEASUREMENT_SECONDS

    def _room(self, namespace: str) -> int:
        account = self._accounts[namespace]
        return self._limit(namespace) - account.stored_bytes - account.pending_bytes

    def _limit(self, namespace: str) -> int:
        if found := self._namespaces.get(Key("", namespace)):
            with suppress(KeyError, ValueError):
                return parse_size(found.metadata.annotations[MAX_PUSHED_BYTES])
        return self._accounts[namespace].default_limit
