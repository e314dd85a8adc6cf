"""Copies a cache of derived objects to the storage that the API serves them from."""

import asyncio
from collections.abc import Callable, Sequence
from typing import Generic, Protocol, TypeVar

import msgspec

from edgekube.api.kinds.edgekube_v1 import Board
from edgekube.api.resource import Key, Object, key_of
from edgekube.control.object_cache import ObjectCache
from edgekube.control.queue import WorkQueue
from edgekube.control.reconcile import Controller
from edgekube.store.base import StoreError

T = TypeVar("T", bound=Object)

WATCH_BYTES_PER_SECOND = 700
"""What changes of figures may cost a watcher, however large the fleet is."""
RETRY_SECONDS = 2.0


class ObjectSink(Protocol):
    """The API's objects of a read-only kind; raises StoreError."""

    async def keys(self) -> Sequence[Key]:
        """Return the keys of all objects."""
        ...

    async def put(self, key: Key, obj: Object | None) -> None:
        """Create or replace an object; None deletes it."""
        ...


def differs_in_figures_only(old: Board, new: Board) -> bool:
    """Tell whether a change of a Board can wait."""
    return old.usage is not None and msgspec.structs.replace(old, usage=new.usage) == new


class ApiPublisher(Generic[T]):
    """Writes changes at once, but those that `can_wait` in turn, within WATCH_BYTES_PER_SECOND."""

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
        """Work until cancelled."""
        await self._cache.synced.wait()
        # What an earlier term as the leader left.
        for key in await self._sink.keys():
            self._urgent.queue.add(key)
        async with asyncio.TaskGroup() as group:
            group.create_task(self._urgent.run(), name=self.name)
            while True:
                key = await self._waiting.get()
                self._waiting.done(key)
                self._urgent.queue.add(key)
                await asyncio.sleep(len(msgspec.json.encode(self._cache.get(key))) / WATCH_BYTES_PER_SECOND)

    async def reconcile(self, key: Key) -> float | None:
        """Write or delete one object."""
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
