"""Limit the number of join requests that wait for an administrator's approval.

Any host on the LAN can create such a request, and each one is written to flash storage.
"""

import asyncio
import contextlib
from collections.abc import AsyncIterator

from edgekube.api.edge.board_annotations import ADDRESS_ANNOTATION
from edgekube.api.errors import Conflict, NotFound, TooManyRequests
from edgekube.api.kinds.certificates_v1 import CERTIFICATE_SIGNING_REQUESTS
from edgekube.api.resource import key_of
from edgekube.client.typed import Client
from edgekube.lib.rate_limit import TokenBucket

POOL_LABEL = "edgekube.io/join-pool"
"""The label that assigns a join request to a quota pool.

Each token has its own pool, and all requests without a token share one.
"""
NO_TOKEN = "no-token"  # noqa: S105 - a pool's name
MAX_WAITING = 100
MAX_WAITING_PER_ADDRESS = 4
"""The limit per IP address for requests without a token.

It does not apply to requests with a token, because many nodes can be behind one router.
"""
ABANDONED_SECONDS = 120.0
"""A request that its node has not repeated for this long can be evicted to make room for a new one."""
EVICTIONS_PER_SECOND = 1 / 30
EVICTION_BURST = 10
MAX_TRACKED_REQUESTS = 8192


class JoinQuota:
    """Limits the number of join requests that wait for approval.

    Each join token has its own limit. Requests without a token share one limit, and only those requests are
    also limited per source IP address. A request is never evicted while its node keeps polling.
    """

    def __init__(self) -> None:
        self._last_polled_at: dict[str, float] = {}
        self._evictions = TokenBucket(EVICTIONS_PER_SECOND, EVICTION_BURST)
        self._lock = asyncio.Lock()

    def touch(self, request: str) -> None:
        """Record that a node has just polled the CSR named `request`."""
        self._last_polled_at.pop(request, None)
        self._last_polled_at[request] = asyncio.get_running_loop().time()
        if len(self._last_polled_at) > MAX_TRACKED_REQUESTS:
            del self._last_polled_at[next(iter(self._last_polled_at))]

    @contextlib.asynccontextmanager
    async def reserve(self, client: Client, pool: str, *, address: str) -> AsyncIterator[None]:
        """Reserve a place among the pending join requests while the caller creates a new request.

        If the quota is used up, an abandoned join request is deleted to make room.

        Args:
            client: The API client that lists and deletes CSRs.
            pool: Selects the quota. It is the ID of the join token, or NO_TOKEN for requests without a token.
            address: The IP address of the joining node.

        Raises:
            TooManyRequests: The quota is used up and no request can be deleted.
        """
        async with self._lock:
            await self._make_room(client, pool, address)
            yield

    async def _make_room(self, client: Client, pool: str, address: str) -> None:
        found = await client.list(CERTIFICATE_SIGNING_REQUESTS, labels=f"{POOL_LABEL}={pool}")
        waiting = [each for each in found.items if not each.status.conditions]
        same_address = [
            each for each in waiting if each.metadata.annotations.get(ADDRESS_ANNOTATION) == address
        ]
        if pool == NO_TOKEN and len(same_address) >= MAX_WAITING_PER_ADDRESS:
            waiting = same_address
        elif len(waiting) < MAX_WAITING:
            return
        now = asyncio.get_running_loop().time()
        oldest = min(waiting, key=lambda each: self._last_polled_at.setdefault(each.metadata.name, now))
        if now - self._last_polled_at[oldest.metadata.name] < ABANDONED_SECONDS or not self._evictions.take(
            now
        ):
            raise TooManyRequests(
                "too many boards are waiting for approval. Approve or deny some of them (see "
                "`edgekube node list`), or give this board a new join token"
            )
        with contextlib.suppress(NotFound, Conflict):
            version = oldest.metadata.resource_version
            await client.delete(CERTIFICATE_SIGNING_REQUESTS, key_of(oldest), resource_version=version)
