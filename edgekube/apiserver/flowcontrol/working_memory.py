"""Limits the memory that the running requests of one client occupy.

API Priority and Fairness counts requests, but a request of a few bytes can copy or decode megabytes of stored
objects. A request therefore waits here before it reads or decodes anything. When it is finished, the
connection budget counts its response.
"""

import asyncio
from collections.abc import AsyncIterator, Callable, Hashable
from contextlib import asynccontextmanager
from weakref import WeakValueDictionary

from edgekube.api.errors import TooManyRequests
from edgekube.lib.tasks import time_limit

WAIT_SECONDS = 30.0
LANE_BYTES = 4 << 20
"""The total cost of the requests that may run in one lane. A more costly request runs alone."""
BODY_EXPANSION = 40
"""The ratio of a decoded body to its encoded form, if it consists of empty maps."""


def body_cost(body: bytes, content_type: str) -> int:
    """Return the memory to reserve for decoding a request body."""
    content_type = content_type.lower()
    # YAML aliases and the copy operation, whose name can contain escapes, make a small body of any size.
    may_have_aliases = "yaml" in content_type and b"*" in body and b"&" in body
    may_copy = "json-patch" in content_type and (b"copy" in body or b"\\u" in body)
    return LANE_BYTES if may_have_aliases or may_copy else len(body) * BODY_EXPANSION


class _Lane:
    def __init__(self) -> None:
        self.used = 0
        self.entrance = asyncio.Lock()
        self.released = asyncio.Event()

    async def enter(self, cost: Callable[[], int]) -> int:
        """Wait for room, and return the reserved bytes. Raise TooManyRequests if that takes too long."""
        try:
            async with time_limit(WAIT_SECONDS), self.entrance:
                while self.used + (size := min(cost(), LANE_BYTES)) > LANE_BYTES:
                    self.released.clear()
                    await self.released.wait()
        except TimeoutError as error:
            raise TooManyRequests(
                "the server is still processing earlier large requests of this client. Retry later",
                retry_after=1,
            ) from error
        self.used += size
        return size


class WorkingMemory:
    """Starts the requests of each lane in their order, as long as their costs fit into `LANE_BYTES`."""

    def __init__(self) -> None:
        self._lanes: WeakValueDictionary[Hashable, _Lane] = WeakValueDictionary()

    @asynccontextmanager
    async def reserve(self, key: Hashable, cost: Callable[[], int]) -> AsyncIterator[None]:
        """Wait for room in the lane `key`. The cost is a function, because objects can grow meanwhile."""
        lane = self._lanes.get(key) or self._lanes.setdefault(key, _Lane())
        size = await lane.enter(cost)
        try:
            if size > LANE_BYTES // 8:
                # A read may never suspend. All reads would then build their responses in one event loop
                # iteration, but a connection that exceeds its budget frees its memory only in a later one.
                await asyncio.sleep(0)
            yield
        finally:
            lane.used -= size
            lane.released.set()
