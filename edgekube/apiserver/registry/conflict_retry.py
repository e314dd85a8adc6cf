"""
Retries of writes that lost against another writer of the same object (GuaranteedUpdate in Kubernetes).

The first try costs nothing extra. Whoever loses it goes on in turn with the others who lost: so many writers of
one object need a try or two each, where all at once would need as many as there are writers.
"""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack
from typing import TypeVar
from weakref import WeakValueDictionary

from edgekube.api.resource import Key
from edgekube.apiserver.base.request_info import RequestTarget
from edgekube.apiserver.registry import errors
from edgekube.store.base import RevisionMismatch

T = TypeVar("T")

MAX_TRIES = 100
LOCK_TIMEOUT_SECONDS = 5.0
"""Longest wait for a turn: a webhook that writes the object it is asked about would otherwise wait for itself."""


class ConflictRetry:
    """Repeats writes until no other writer came between; one object's losers take turns."""

    def __init__(self) -> None:
        self._turns: WeakValueDictionary[tuple[str, Key], asyncio.Lock] = WeakValueDictionary()

    async def run(self, target: RequestTarget, attempt: Callable[[], Awaitable[T]]) -> T:
        """Return what `attempt` returns once it raises no RevisionMismatch; raises Conflict after MAX_TRIES."""
        name = (target.row.group_resource, target.key)
        # Nobody overtakes a loser: a board that writes its status without pause would never be deleted.
        if name not in self._turns:
            try:
                return await attempt()
            except RevisionMismatch:
                pass
        turn = self._turns.get(name)
        if turn is None:
            turn = self._turns[name] = asyncio.Lock()
        async with AsyncExitStack() as stack:
            try:
                async with asyncio.timeout(LOCK_TIMEOUT_SECONDS):
                    await stack.enter_async_context(turn)
            except TimeoutError:
                pass
            for _ in range(MAX_TRIES - 1):
                try:
                    return await attempt()
                except RevisionMismatch:
                    # An attempt can fail without suspending. Yield, so that the competing write can finish and
                    # reach the watch cache before the remaining attempts are used up.
                    await asyncio.sleep(0)
        raise errors.conflict(target.row, target.name)
