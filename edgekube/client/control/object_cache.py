"""An in-memory object cache with change handlers.

It corresponds to client-go's cache.Store and ResourceEventHandler. On the server, an Informer fills it
with list and watch. On a node, it is filled from the changes that the server sends. Control loops depend only
on the read-only `Lister` interface.
"""

import asyncio
from collections.abc import Callable, Iterable, Iterator
from typing import Generic, Protocol, TypeVar

from edgekube.api.resource import Key, Object, key_of
from edgekube.client.control.object_errors import ObjectErrors

T = TypeVar("T", bound=Object)
T_co = TypeVar("T_co", bound=Object, covariant=True)
ChangeHandler = Callable[[T | None, T | None], None]


class Lister(Protocol[T_co]):
    """Read-only access to a cache, with lookup, iteration and change handlers."""

    synced: asyncio.Event
    """An event that is set once the cache has been filled for the first time, like client-go's HasSynced.
    """
    errors: ObjectErrors
    """Receives the exceptions that the cached objects cause."""

    def get(self, key: Key) -> T_co | None:
        """Return the cached object, or None if there is none."""
        ...

    def __iter__(self) -> Iterator[T_co]: ...

    def subscribe(self, handler: ChangeHandler[T_co]) -> None:
        """Call `handler(old, new)` for each existing object and for every later change.

        `old` is None for an added object, and `new` is None for a deleted one. The handler must not block.
        """
        ...


class ObjectCache(Generic[T]):
    """An in-memory cache of API objects by key, which calls handlers on each change.

    The code that creates the cache fills it with the methods `set`, `delete` and `replace`.
    """

    def __init__(
        self,
        objects: Iterable[T] = (),
        *,
        synced: asyncio.Event | None = None,
        errors: ObjectErrors | None = None,
    ) -> None:
        # A cache that is derived from another cache shares that cache's event.
        self.synced = synced or asyncio.Event()
        self.errors = errors or ObjectErrors()
        self._objects: dict[Key, T] = {key_of(obj): obj for obj in objects}
        self._handlers: list[ChangeHandler[T]] = []

    def __iter__(self) -> Iterator[T]:
        return iter(tuple(self._objects.values()))

    def __len__(self) -> int:
        return len(self._objects)

    def get(self, key: Key) -> T | None:
        """Return the cached object, or None if there is none."""
        return self._objects.get(key)

    def subscribe(self, handler: ChangeHandler[T]) -> None:
        """Call `handler(old, new)` for each existing object and for every later change.

        `old` is None for an added object, and `new` is None for a deleted one. The handler must not block.
        """
        self._handlers.append(handler)
        for obj in tuple(self._objects.values()):
            self._call(handler, None, obj)

    def set(self, obj: T) -> None:
        """Store an object and notify the handlers, unless the same version is already cached."""
        key = key_of(obj)
        old = self._objects.get(key)
        if old is not None and _same(old, obj):
            return
        self._objects[key] = obj
        self._notify(old, obj)

    def delete(self, key: Key) -> None:
        """Remove the object with this key, if it exists."""
        old = self._objects.pop(key, None)
        if old is not None:
            self._notify(old, None)

    def replace(self, objects: Iterable[T]) -> None:
        """Replace all objects, notify the handlers of the differences, and mark the cache as synced."""
        fresh = {key_of(obj): obj for obj in objects}
        for key in self._objects.keys() - fresh.keys():
            self.delete(key)
        for obj in fresh.values():
            self.set(obj)
        self.synced.set()

    def _notify(self, old: T | None, new: T | None) -> None:
        for handler in self._handlers:
            self._call(handler, old, new)

    def _call(self, handler: ChangeHandler[T], old: T | None, new: T | None) -> None:
        """Call a change handler, and report its exception so that the other handlers keep working."""
        try:
            handler(old, new)
        except Exception as error:  # noqa: BLE001 - `report` logs it
            obj = old if new is None else new
            assert obj is not None
            self.errors.report(obj, error, component="change-handler")


class Subset(ObjectCache[T]):
    """A filtered view of another cache.

    Its handlers are only called for matching objects. An object that stops matching is reported as deleted.
    """

    def __init__(self, whole: Lister[T], belongs: Callable[[T], bool]) -> None:
        super().__init__(synced=whole.synced, errors=whole.errors)
        self._belongs = belongs
        whole.subscribe(self._follow)

    def _follow(self, old: T | None, new: T | None) -> None:
        if new is not None and self._belongs(new):
            self.set(new)
        elif old is not None and self._objects:
            self.delete(key_of(old))


def _same(old: Object, new: Object) -> bool:
    version = new.metadata.resource_version
    return bool(version) and old.metadata.resource_version == version and old.metadata.uid == new.metadata.uid
