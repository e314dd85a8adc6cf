"""Cache API objects with list and watch, like client-go's SharedInformer.

An interrupted watch resumes at the last revision that it received. If that revision was compacted, the
informer lists all objects again and reports the differences as normal change events. Subscribers therefore do
not need to distinguish the two cases.

A controller passes the result of each write to its informer with `observe_write`. It then never acts on data
that is older than its own writes, as with client-go's MutationCache. Resource versions are compared as
numbers (KEP-5504).

A quarantined object exists, but the API server cannot read it. It is missing from the cache unless an earlier
version was cached. Before a controller acts on the absence of an object, it calls `require_readable` or
`require_complete`, or confirms the absence with the API server.
"""

import asyncio
import logging
import random
import time
from collections.abc import Callable, Hashable, Iterable, Iterator, Mapping
from typing import Any, Generic, TypeVar

from msgspec import Struct
from msgspec.structs import astuple, force_setattr

from edgekube.api.edge.quarantine import quarantined_error
from edgekube.api.errors import Expired, NotFound, StatusError
from edgekube.api.resource import Key, Object, Resource, key_of
from edgekube.api.types import core_v1
from edgekube.client.base import Unreachable
from edgekube.client.control.events import EventBroadcaster
from edgekube.client.control.index import Index
from edgekube.client.control.object_cache import Lister, ObjectCache, Subset
from edgekube.client.control.object_errors import REASON, ObjectErrors
from edgekube.client.typed import Client
from edgekube.lib.backoff import Backoff
from edgekube.lib.problems import expected_if
from edgekube.lib.supervisor import Component, LoopGroup
from edgekube.lib.time_budget import TimeBudget

log = logging.getLogger(__name__)

T = TypeVar("T", bound=Object)
V = TypeVar("V", bound=Hashable)
PAGE_SIZE = 500
"""The number of objects to request in one list call."""
HIGH_VOLUME_TYPES: tuple[object, ...] = (core_v1.Pod, core_v1.Node)
MAX_SIBLINGS = 256
HEALTHY_WATCH_SECONDS = 5.0
"""The minimum duration of a healthy watch. Shorter watches are retried with a backoff to avoid a hot loop."""


class Informer(ObjectCache[T], Generic[T]):
    """A cache of one resource type that `run` keeps up to date.

    `labels` and `fields` are optional selectors. `jitter` returns a number between 0 and 1 that randomizes
    retry delays.
    """

    def __init__(
        self,
        client: Client,
        resource: Resource[T],
        *,
        labels: str = "",
        fields: str = "",
        jitter: Callable[[], float] = random.random,
        errors: ObjectErrors | None = None,
    ) -> None:
        super().__init__(errors=errors)
        self.resource = resource
        self.quarantined: frozenset[Key] = frozenset()
        """The quarantined objects of this resource, whether or not they would match the selectors."""
        self._quarantine_handlers: list[Callable[[], None]] = []
        self._client = client
        self._labels = labels
        self._fields = fields
        self._jitter = jitter
        self._backoff = Backoff[str](first=0.1, limit=30.0)
        self._last_revision = 0
        self._unconfirmed_writes: dict[Key, T] = {}
        self._shares_parts = resource.type in HIGH_VOLUME_TYPES
        self._siblings: dict[tuple[str, str], T] = {}
        """The latest object for each combination of generateName and phase."""

    def require_readable(self, key: Key) -> None:
        """Raise Quarantined if an object is quarantined. The control loop then tries again later."""
        if key in self.quarantined:
            raise quarantined_error(self.resource, key)

    def require_complete(self, namespace: str = "") -> None:
        """Raise Quarantined if any object in a namespace is quarantined. "" means all namespaces."""
        for key in self.quarantined:
            if namespace in {"", key.namespace}:
                raise quarantined_error(self.resource, key)

    def on_quarantine_end(self, handler: Callable[[], None]) -> None:
        """Call `handler` whenever a quarantined object has been replaced or deleted."""
        self._quarantine_handlers.append(handler)

    def set(self, obj: T) -> None:
        """Store an object in the cache.

        In a large cache, fields that are equal to those of the previous version, or of a similar object, are
        stored only once to save memory.
        """
        if self._shares_parts and len(self) >= PAGE_SIZE:
            old = self.get(key_of(obj))
            if old is None or old.metadata.resource_version != obj.metadata.resource_version:
                self._share(obj, old)
        super().set(obj)

    def delete(self, key: Key) -> None:
        """Remove an object from the cache, and stop comparing other objects with it."""
        self._siblings = {
            family: each for family, each in self._siblings.items() if each.metadata.name != key.name
        }
        super().delete(key)

    def _share(self, obj: Any, old: Any) -> None:
        if obj.status.phase == "Pending":
            return  # Pending objects are replaced soon.
        if len(self._siblings) > MAX_SIBLINGS:
            self._siblings.clear()
        family = (obj.metadata.generate_name, obj.status.phase)
        template = (
            old
            if old is not None and old.status.phase == obj.status.phase == "Running"
            else self._siblings.get(family)
        )
        if template is not None:
            share_parts(obj, template)
        self._siblings[family] = obj

    async def run(self) -> None:
        """List and watch the API objects to keep the cache up to date, until canceled."""
        loop = asyncio.get_running_loop()
        since = ""
        while True:
            started = loop.time()
            try:
                if not since:
                    since = await self._list()
                since = await self._watch(since)
            except Expired as error:
                since = ""
                log.info(
                    "%s: the watch expired, so the objects are listed again: %s",
                    self.resource.group_resource,
                    error,
                )
            except (Unreachable, StatusError) as error:
                # The owner of the informer stops it shortly after its CustomResourceDefinition is deleted.
                is_just_deleted = (
                    isinstance(error, NotFound)
                    and self.resource.custom
                    and self._backoff.failures("watch") < 3
                )
                log.log(
                    logging.DEBUG if is_just_deleted else logging.WARNING,
                    "%s: %s",
                    self.resource.group_resource,
                    error,
                    extra=expected_if(self.resource.custom),
                )
            if loop.time() - started >= HEALTHY_WATCH_SECONDS:
                self._backoff.forget("watch")
                continue
            delay = self._backoff.next("watch")
            await asyncio.sleep(delay * (0.5 + self._jitter()))

    def observe_write(self, obj: T) -> None:
        """Cache the object that an API write returned, before the watch delivers the same change.

        The object is ignored if the watch has already reached its resource version.
        """
        version = _number(obj.metadata.resource_version)
        if version <= self._last_revision:
            return
        key = key_of(obj)
        self._unconfirmed_writes[key] = obj
        self.set(obj)

    def observe_delete(self, obj: T) -> None:
        """Remove a deleted object from the cache before the watch reports the deletion."""
        key = key_of(obj)
        self._unconfirmed_writes.pop(key, None)
        self._drop_uid(key, obj.metadata.uid)

    async def _watch(self, since: str) -> str:
        events = self._client.watch(self.resource, since=since, labels=self._labels, fields=self._fields)
        async for event in events:
            since = event.resource_version
            self._last_revision = max(self._last_revision, _number(since))
            if event.object is None:
                continue
            key = key_of(event.object)
            if event.type == "DELETED":
                self._has_caught_up(key, since)
                self._drop_uid(key, event.object.metadata.uid)
            elif self._has_caught_up(key, since):
                self.set(event.object)
        return since

    def _has_caught_up(self, key: Key, since: str) -> bool:
        """Return whether the informer's watch has delivered this process's last write to an object."""
        ahead = self._unconfirmed_writes.get(key)
        if ahead is not None and _number(ahead.metadata.resource_version) > _number(since):
            return False
        self._unconfirmed_writes.pop(key, None)
        return True

    def _drop_uid(self, key: Key, uid: str) -> None:
        known = self.get(key)
        if known is not None and known.metadata.uid == uid:
            self.delete(key)

    async def _list(self) -> str:
        listed: dict[Key, T] = {}
        token = ""
        budget = TimeBudget()
        while True:
            await budget.checkpoint()
            page = await self._client.list(
                self.resource, labels=self._labels, fields=self._fields, limit=PAGE_SIZE, continue_=token
            )
            self.quarantined |= page.quarantined
            page_objects = {key_of(obj): obj for obj in page.items}
            listed |= page_objects
            if not self.synced.is_set():
                await self._apply_all_listed(page_objects, listed, budget=budget)
            if not (token := page.continue_):
                break
        await self._apply_all_listed(
            [*(self._objects.keys() - listed.keys() - page.quarantined), *listed], listed, budget=budget
        )
        self._last_revision = _number(page.resource_version)
        for key in tuple(self._unconfirmed_writes):
            if self._has_caught_up(key, page.resource_version) and key not in page.quarantined:
                self._apply_listed(key, listed)
        self._end_quarantine(self.quarantined - page.quarantined)
        self.synced.set()
        return page.resource_version

    def _end_quarantine(self, keys: frozenset[Key]) -> None:
        self.quarantined -= keys
        for handler in self._quarantine_handlers if keys else ():
            handler()

    async def _apply_all_listed(
        self, keys: Iterable[Key], listed: Mapping[Key, T], *, budget: TimeBudget
    ) -> None:
        """Update the cached objects for `keys` from the result of a list request.

        The method yields to the event loop regularly. Blocking the loop for 10,000 objects would make the
        server lose its leader lease.
        """
        for key in keys:
            await budget.checkpoint()
            if key not in self._unconfirmed_writes:
                self._apply_listed(key, listed)

    def _apply_listed(self, key: Key, listed: Mapping[Key, T]) -> None:
        """Update one cached object from the result of a list request.

        If the result does not contain `key`, the object is removed from the cache.
        """
        if key not in listed:
            self.delete(key)
        elif listed[key] is not self.get(key):
            self.set(listed[key])


def _number(version: str) -> int:
    return int(version) if version.isdecimal() else 0


class Informers:
    """A factory for shared informers, like client-go's SharedInformerFactory.

    There is one informer for each combination of resource and selectors. `run` runs all of them. It also
    writes the events for the exceptions that are reported to `errors`.
    """

    name = "informers"

    def __init__(self, client: Client) -> None:
        self._client = client
        self._informers: dict[tuple[str, ...], Informer[Any]] = {}
        self._indexes: dict[tuple[int, Callable[[Any], Iterable[Any]]], Index[Any, Any]] = {}
        self._subsets: dict[tuple[int, Callable[[Any], bool]], Subset[Any]] = {}
        self._group: LoopGroup | None = None
        self._start_budget = TimeBudget()
        self._events = EventBroadcaster(client, time.time)
        self.errors = ObjectErrors()
        self.errors.subscribe(self.record_error)

    def record_error(self, obj: Any, component: str, message: str) -> None:
        """Record a `ProcessingFailed` event on an object. Pass this method to `ObjectErrors.subscribe`."""
        # An event about an Event could cause the same exception again.
        if getattr(obj, "kind", "") not in {"", "Event"}:
            self._events.recorder(component).warning(obj, REASON, message)

    def __iter__(self) -> Iterator[Informer[Any]]:
        return iter(tuple(self._informers.values()))

    def of(self, resource: Resource[T], *, labels: str = "", fields: str = "") -> Informer[T]:
        """Return the shared informer for a resource, and create it on first use.

        Args:
            resource: The resource type.
            labels: A label selector, or "" for no filter.
            fields: A field selector, or "" for no filter.
        """
        path = (resource.group, resource.version, resource.plural, labels, fields)
        informer = self._informers.get(path)
        if informer is None:
            informer = self._informers[path] = Informer(
                self._client, resource, labels=labels, fields=fields, errors=self.errors
            )
            self._start(informer)
        return informer

    def index(self, resource: Resource[T], values: Callable[[T], Iterable[V]]) -> Index[T, V]:
        """Return an index of the cached objects of a resource type.

        `values` is a function that returns the values under which an object is indexed. Callers that pass the
        same function share the index.
        """
        informer = self.of(resource)
        found = self._indexes.get((id(informer), values))
        if found is None:
            found = self._indexes[id(informer), values] = Index(informer, values)
        return found

    def subset(self, resource: Resource[T], belongs: Callable[[T], bool]) -> Lister[T]:
        """Return a view of the objects for which `belongs` returns true.

        Callers that pass the same function share the view.
        """
        informer = self.of(resource)
        found = self._subsets.get((id(informer), belongs))
        if found is None:
            found = self._subsets[id(informer), belongs] = Subset(informer, belongs)
        return found

    def known(self, resource: Resource[Any]) -> Informer[Any] | None:
        """Return the unfiltered informer of a resource if it already exists, or None otherwise."""
        return self._informers.get((resource.group, resource.version, resource.plural, "", ""))

    async def run(self) -> None:
        """Run all informers until canceled, including those that are created later."""
        try:
            async with LoopGroup() as self._group:
                for informer in self:
                    self._start(informer)
                self._group.start(Component("error-events", self._events.run))
        finally:
            self._group = None

    def _start(self, informer: Informer[Any]) -> None:
        if self._group is not None:
            # The first list of an informer compiles the decoder of its kind, which is slow.
            pause = self._start_budget.checkpoint
            self._group.start(Component(informer.resource.group_resource, informer.run, after=pause))


def share_parts(new: Any, other: Any) -> None:
    """Save memory by making two msgspec Structs share the field values that are equal.

    Each such value in `new` is replaced with the object from `other`, so `new` still has the same content.

    For example, the pods of one owner differ in little more than their names and addresses.
    """
    for name, value, other_value in zip(new.__struct_fields__, astuple(new), astuple(other), strict=True):
        if value is other_value or (kind := type(value)) is not type(other_value):
            continue
        if value == other_value:
            force_setattr(new, name, other_value)
        elif kind is tuple:
            for item, other_item in zip(value, other_value, strict=False):
                if isinstance(item, Struct):
                    share_parts(item, other_item)
        elif isinstance(value, Struct):
            share_parts(value, other_value)
