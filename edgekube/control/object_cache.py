"""
In-memory cache of objects with change handlers (client-go: `cache.Store` and `ResourceEventHandler`).

On the server an Informer fills it (list and watch), on a node the deltas that the hub sends. Loops depend on
`Lister` only.
"""

import asyncio
import logging
from collections.abc import Callable, Iterable, Iterator
from typing import Generic, Protocol, TypeVar

from edgekube.api.resource import Key, Object, key_of

log = logging.getLogger(__name__)

T = TypeVar("T", bound=Object)
T_co = TypeVar("T_co", bound=Object, covariant=True)
ChangeHandler = Callable[[T | None, T | None], None]


class Lister(Protocol[T_co]):
    """Read access to a cache: `get`, iteration, and change handlers by `subscribe`."""

    synced: asyncio.Event
    """Set once the cache has been complete for the first time (client-go: `HasSynced`)."""

    def get(self, key: Key) -> T_co | None:
        """Return the object as last seen."""
        ...

    def __iter__(self) -> Iterator[T_co]: ...

    def subscribe(self, handler: ChangeHandler[T_co]) -> None:
        """Call `handler(old, new)` for every change, starting with what is there; it must not block."""
        ...


class ObjectCache(Generic[T]):
    """Objects by key, with change handlers; whoever fills it calls `set`, `delete` and `replace`."""

    def __init__(self, objects: Iterable[T] = (), *, synced: asyncio.Event | None = None) -> None:
        # A cache that is derived from another cache shares that cache's event.
        self.synced = synced or asyncio.Event()
        self._objects: dict[Key, T] = {key_of(obj): obj for obj in objects}
        self._handlers: list[ChangeHandler[T]] = []

    def __iter__(self) -> Iterator[T]:
        return iter(tuple(self._objects.values()))

    def __len__(self) -> int:
        return len(self._objects)

    def get(self, key: Key) -> T | None:
        """Return the object as last seen."""
        return self._objects.get(key)

    def subscribe(self, handler: ChangeHandler[T]) -> None:
        """Call `handler(old, new)` for every change, starting with what is there; it must not block."""
        self._handlers.append(handler)
        for obj in tuple(self._objects.values()):
            _call(handler, None, obj)

    def set(self, obj: T) -> None:
        """Store `obj`; the same resource version again is no change."""
        key = key_of(obj)
        old = self._objects.get(key)
        if old is not None and _same(old, obj):
            return
        self._objects[key] = obj
        self._notify(old, obj)

    def delete(self, key: Key) -> None:
        """Remove the object of that key, if there is one."""
        old = self._objects.pop(key, None)
        if old is not None:
            self._notify(old, None)

    def replace(self, objects: Iterable[T]) -> None:
        """Replace the content by `objects`; handlers see the difference as if it had been watched."""
        fresh = {key_of(obj): obj for obj in objects}
        for key in self._objects.keys() - fresh.keys():
            self.delete(key)
        for obj in fresh.values():
            self.set(obj)
        self.synced.set()

    def _notify(self, old: T | None, new: T | None) -> None:
        for handler in self._handlers:
            _call(handler, old, new)


class Subset(ObjectCache[T]):
    """Some objects of another cache: its handlers cost the others nothing, and see one that leaves as deleted."""

    def __init__(self, whole: Lister[T], belongs: Callable[[T], bool]) -> None:
        super().__init__(synced=whole.synced)
        self._belongs = belongs
        whole.subscribe(self._follow)

    def _follow(self, old: T | None, new: T | None) -> None:
        if new is not None and self._belongs(new):
            self.set(new)
        elif old is not None and self._objects:
            self.delete(key_of(old))


def _call(handler: ChangeHandler[T], old: T | None, new: T | None) -> None:
    """Call a handler; an object that it cannot read stops neither the cache nor the other handlers."""
    try:
        handler(old, new)
    except Exception:
        obj = old if new is None else new
        log.exception("%s %s cannot be followed", type(obj).__name__, key_of(obj) if obj is not None else "")


def _same(old: Object, new: Object) -> bool:
    version = new.metadata.resource_version
    return bool(version) and old.metadata.resource_version == version and old.metadata.uid == new.metadata.uid
