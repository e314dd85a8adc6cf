"""Work on many items, or of many tasks, divided among turns of the event loop."""

import asyncio
from collections import deque
from collections.abc import AsyncIterator, Callable, Iterable, Sequence
from typing import TypeVar

T = TypeVar("T")
BYTES_PER_TURN = 256 << 10
"""Of JSON that is decoded; a Secret of Helm's or a CustomResourceDefinition may have more by itself."""


async def in_turns(items: Iterable[T], size: Callable[[T], int], *, most: int) -> AsyncIterator[Sequence[T]]:
    """Yield batches that end with `most` items or BYTES_PER_TURN, each but the first in a turn of its own."""
    batch: list[T] = []
    taken = 0
    for item in items:
        if len(batch) == most or taken >= BYTES_PER_TURN:
            yield batch
            await asyncio.sleep(0)
            batch, taken = [], 0
        batch.append(item)
        taken += size(item)
    if batch:
        yield batch


class TurnLimit:
    """
    Lets `most` callers go on in each turn of the event loop, in the order in which they came.

    A turn runs every task that is ready: a hundred short ones hold a request up as one long one does.
    """

    def __init__(self, most: int) -> None:
        self._most, self._passed = most, 0
        self._waiting: deque[asyncio.Future[None]] = deque()

    async def wait(self) -> None:
        """Return at once if this turn has room, else in a later one."""
        if self._passed == self._most:
            self._waiting.append(waiter := asyncio.get_running_loop().create_future())
            await waiter
            return
        if not self._passed:
            asyncio.get_running_loop().call_soon(self._next_turn)
        self._passed += 1

    def _next_turn(self) -> None:
        self._passed = 0
        while self._waiting and self._passed < self._most:
            if not (waiter := self._waiting.popleft()).done():
                waiter.set_result(None)
                self._passed += 1
        if self._passed:
            asyncio.get_running_loop().call_soon(self._next_turn)
