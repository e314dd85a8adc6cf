"""Limits on boards' requests that wait for a person: anybody on the LAN can leave one, and each is written to flash."""

import asyncio
import contextlib
from collections.abc import AsyncIterator

from edgekube.api.edge.boards import ADDRESS_ANNOTATION
from edgekube.api.errors import Conflict, NotFound, TooManyRequests
from edgekube.api.kinds.certificates_v1 import CERTIFICATE_SIGNING_REQUESTS
from edgekube.api.resource import key_of
from edgekube.client.typed import Client
from edgekube.lib.rate_limit import TokenBucket

POOL_LABEL = "edgekube.io/join-pool"
"""Label of a request: what it is counted with. Each token has a pool, and so have all boards without one."""
NO_TOKEN = "no-token"  # noqa: S105 - a pool's name
MAX_WAITING = 100
MAX_WAITING_PER_ADDRESS = 4
"""Of boards without a token; those with one may be many behind one router."""
ABANDONED_SECONDS = 120.0
"""A request that its board has not asked for so long gives way to a new one."""
EVICTIONS_PER_SECOND = 1 / 30
EVICTION_BURST = 10
MAX_REMEMBERED = 8192


class JoinQuota:
    """Counts waiting requests by pool and address. A board that keeps asking never loses its place."""

    def __init__(self) -> None:
        self._asked_at: dict[str, float] = {}
        self._evictions = TokenBucket(EVICTIONS_PER_SECOND, EVICTION_BURST)
        self._lock = asyncio.Lock()

    def touch(self, request: str) -> None:
        """Note that the board of the request with that name is still there."""
        self._asked_at.pop(request, None)
        self._asked_at[request] = asyncio.get_running_loop().time()
        if len(self._asked_at) > MAX_REMEMBERED:
            del self._asked_at[next(iter(self._asked_at))]

    @contextlib.asynccontextmanager
    async def reserve(self, client: Client, pool: str, *, address: str) -> AsyncIterator[None]:
        """Hold a place while a request is created; raises TooManyRequests."""
        async with self._lock:
            await self._make_room(client, pool, address)
            yield

    async def _make_room(self, client: Client, pool: str, address: str) -> None:
        found = await client.list(CERTIFICATE_SIGNING_REQUESTS, labels=f"{POOL_LABEL}={pool}")
        waiting = [each for each in found.items if not each.status.conditions]
        near = [each for each in waiting if each.metadata.annotations.get(ADDRESS_ANNOTATION) == address]
        if pool == NO_TOKEN and len(near) >= MAX_WAITING_PER_ADDRESS:
            waiting = near
        elif len(waiting) < MAX_WAITING:
            return
        now = asyncio.get_running_loop().time()
        oldest = min(waiting, key=lambda each: self._asked_at.setdefault(each.metadata.name, now))
        if now - self._asked_at[oldest.metadata.name] < ABANDONED_SECONDS or not self._evictions.take(now):
            raise TooManyRequests(
                "too many boards wait for approval; approve or deny some (edgekube board list), "
                "or give this one a new join token"
            )
        with contextlib.suppress(NotFound, Conflict):
            version = oldest.metadata.resource_version
            await client.delete(CERTIFICATE_SIGNING_REQUESTS, key_of(oldest), resource_version=version)
