"""Make objects that the server computes, such as node health summaries, readable in the API.

This module copies them from an in-memory cache to the API server's storage.
"""

import asyncio
from collections.abc import Callable, Sequence
from typing import Generic, Protocol, TypeVar

import msgspec

from edgekube.api.kinds.edgekube_v1 import Board
from edgekube.api.resource import Key, Object, key_of
from edgekube.apiserver.store.base import StoreError
from edgekube.client.control.object_cache import ObjectCache
from edgekube.client.control.queue import WorkQueue
from edgekube.client.control.reconcile import Controller
from edgekube.lib.tasks import TaskGroup

T = TypeVar("T", bound=Object)

WATCH_BYTES_PER_SECOND = 700
"""The maximum traffic that metrics updates cause for one watcher, regardless of the size of the fleet."""
RETRY_SECONDS = 2.0


class ObjectSink(Protocol):
    """The API server's storage for a kind of object that clients can only read.

    Its methods raise StoreError on failure.
    """

    async def keys(self) -> Sequence[Key]:
        """Return the keys of all objects of this read-only kind in the API server's storage."""
        ...

    async def put(self, key: Key, obj: Object | None) -> None:
        """Create or replace an object in the API server's storage, or delete it if `obj` is None."""
        ...


def differs_in_metrics_only(old: Board, new: Board) -> bool:
    """Return whether two versions of a Board (a node's health summary) differ only in metrics."""
    return old.usage is not None and msgspec.structs.replace(old, usage=new.usage) == new


class ApiPublisher(Generic[T]):
    """A controller that copies objects from an in-memory cache to the API server's storage.

    A change is normally written immediately. If `can_wait(old, new)` returns true, the change is not urgent
    and may be delayed. Watchers receive at most `WATCH_BYTES_PER_SECOND` of these non-urgent changes.
    """

    def __init__(
        self,
        cache: ObjectCache[T],
        sink: ObjectSink,
        *,
        name: str,
        can_wait: Callable[[T, T], bool] = lambda _old, _new: False,
    ) -> None:
        self.name = name
        self._cache = cache
        self._sink = sink
        self._can_wait = can_wait
        self._urgent: Controller[Key] = Controller(name, self)
        self._waiting = WorkQueue[Key]()
        cache.subscribe(self._changed)

    async def run(self) -> None:
        """Copy changes of computed objects, such as node health summaries, to the API storage.

        This method runs until it is canceled.
        """
        await self._cache.synced.wait()
        # Also reconcile the objects that remain from this server's previous term as the leader.
        for key in await self._sink.keys():
            self._urgent.queue.add(key)
        async with TaskGroup() as group:
            group.create_task(self._urgent.run(), name=self.name)
            while True:
                key = await self._waiting.get()
                self._waiting.done(key)
                self._urgent.queue.add(key)
                await asyncio.sleep(len(msgspec.json.encode(self._cache.get(key))) / WATCH_BYTES_PER_SECOND)

    async def reconcile(self, key: Key) -> float | None:
        """Write one object to the API server's storage, or delete it from there.

        If that fails, return the seconds until the next attempt.
        """
        try:
            await self._sink.put(key, self._cache.get(key))
        except StoreError:
            return RETRY_SECONDS
        return None

    def _changed(self, old: T | None, new: T | None) -> None:
        if old is not None and new is not None and self._can_wait(old, new):
            self._waiting.add(key_of(new))
        elif obj := new or old:
            self._urgent.queue.add(key_of(obj))
