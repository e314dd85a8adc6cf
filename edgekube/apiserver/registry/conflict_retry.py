"""Retries writes that conflict with another write to the same object (GuaranteedUpdate in Kubernetes).

The first attempt takes no lock. After a conflict, the writers of an object retry one at a time. Each then
needs only one or two attempts. If all retried at once, they could need as many attempts as there are writers.
"""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack
from typing import TypeVar
from weakref import WeakValueDictionary

from edgekube.api.resource import Key
from edgekube.apiserver.base.request_info import RequestTarget
from edgekube.apiserver.registry import errors
from edgekube.apiserver.store.base import RevisionMismatch
from edgekube.lib.tasks import time_limit

T = TypeVar("T")

MAX_TRIES = 100
LOCK_TIMEOUT_SECONDS = 5.0
"""The longest wait for the lock. Without it, a webhook that writes the object under review would deadlock."""


class ConflictRetry:
    """Retries conflicting writes, and serializes the retries for each object."""

    def __init__(self) -> None:
        self._locks: WeakValueDictionary[tuple[str, Key], asyncio.Lock] = WeakValueDictionary()

    async def run(self, target: RequestTarget, attempt: Callable[[], Awaitable[T]]) -> T:
        """Call `attempt` until it does not raise RevisionMismatch, and return its result.

        Raises:
            Conflict: All `MAX_TRIES` attempts conflicted with another write.
        """
        name = (target.resource.group_resource, target.key)
        # New writers queue behind those that are retrying. Otherwise a node that constantly updates its
        # status could never be deleted.
        if name not in self._locks:
            try:
                return await attempt()
            except RevisionMismatch:
                pass
        lock = self._locks.get(name)
        if lock is None:
            lock = self._locks[name] = asyncio.Lock()
        async with AsyncExitStack() as stack:
            try:
                async with time_limit(LOCK_TIMEOUT_SECONDS):
                    await stack.enter_async_context(lock)
            except TimeoutError:
                pass
            for _ in range(MAX_TRIES - 1):
                try:
                    return await attempt()
                except RevisionMismatch:
                    # An attempt can fail without suspending. Yield, so that the competing write can finish
                    # and reach the watch cache before the remaining attempts are used up.
                    await asyncio.sleep(0)
        raise errors.conflict(target.resource, target.name)
