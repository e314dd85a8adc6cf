"""
Informer: a cache of one resource, filled from the API by list and watch (client-go: SharedInformer).

A broken watch resumes at the last revision seen; a compacted one starts over with a list, whose
difference to the cache is reported as if the missed events had arrived. Subscribers therefore
never need to know which of the two happened.

A controller that writes passes the API's answer to its informer (`observe_write`), so that it never decides
on something older than its own writes (client-go: MutationCache). Resource versions are compared as numbers
(KEP-5504).
"""

import asyncio
import logging
import random
from collections.abc import Callable, Hashable, Iterable, Iterator, Mapping
from typing import Any, Generic, TypeVar

from edgekube.api.errors import Expired, StatusError
from edgekube.api.resource import Key, Object, Resource, key_of
from edgekube.api.types import core_v1
from edgekube.client.base import Unreachable
from edgekube.client.typed import Client
from edgekube.control.index import Index
from edgekube.control.object_cache import Lister, ObjectCache, Subset
from edgekube.control.shared_parts import share_parts
from edgekube.lib.backoff import Backoff
from edgekube.lib.time_budget import TimeBudget

log = logging.getLogger(__name__)

T = TypeVar("T", bound=Object)
V = TypeVar("V", bound=Hashable)
PAGE_SIZE = 500
"""Objects a list call asks for at once."""
NUMEROUS: tuple[object, ...] = (core_v1.Pod, core_v1.Node)
MAX_SIBLINGS = 256
HEALTHY_WATCH_SECONDS = 5.0
"""Seconds a watch must last to count as healthy; shorter ones back off, or they would make a hot loop."""


class Informer(ObjectCache[T], Generic[T]):
    """Cache of one resource, optionally narrowed by selectors, kept up to date by `run`; `jitter` returns 0…1."""

    def __init__(
        self,
        client: Client,
        resource: Resource[T],
        *,
        labels: str = "",
        fields: str = "",
        jitter: Callable[[], float] = random.random,
    ) -> None:
        super().__init__()
        self.resource = resource
        self._client = client
        self._labels = labels
        self._fields = fields
        self._jitter = jitter
        self._backoff = Backoff[str](first=0.1, limit=30.0)
        self._seen = 0
        self._ahead: dict[Key, T] = {}
        self._shares_parts = resource.type in NUMEROUS
        self._siblings: dict[tuple[str, str], T] = {}
        """The newest object of each generateName and phase."""

    def set(self, obj: T) -> None:
        """Store `obj`; in a large cache it shares what it can with its former self, or with a sibling."""
        if self._shares_parts and len(self) >= PAGE_SIZE:
            old = self.get(key_of(obj))
            if old is None or old.metadata.resource_version != obj.metadata.resource_version:
                self._share(obj, old)
        super().set(obj)

    def _share(self, obj: Any, old: Any) -> None:
        if obj.status.phase == "Pending":
            return  # It is replaced soon.
        if len(self._siblings) > MAX_SIBLINGS:
            self._siblings.clear()
        family = (obj.metadata.generate_name, obj.status.phase)
        model = (
            old
            if old is not None and old.status.phase == obj.status.phase == "Running"
            else self._siblings.get(family)
        )
        if model is not None:
            share_parts(obj, model)
        self._siblings[family] = obj

    async def run(self) -> None:
        """List and watch until cancelled."""
        loop = asyncio.get_running_loop()
        since = ""
        while True:
            started = loop.time()
            try:
                if not since:
                    since = await self._list()
                since = await self._follow(since)
            except Expired as error:
                since = ""
                log.info("%s: listing again: %s", self.resource.group_resource, error)
            except (Unreachable, StatusError) as error:
                log.warning("%s: %s", self.resource.group_resource, error)
            if loop.time() - started >= HEALTHY_WATCH_SECONDS:
                self._backoff.forget("watch")
                continue
            delay = self._backoff.next("watch")
            await asyncio.sleep(delay * (0.5 + self._jitter()))

    def observe_write(self, obj: T) -> None:
        """Store the object a write returned, ahead of the watch; ignored if the watch has passed it already."""
        version = _number(obj.metadata.resource_version)
        if version <= self._seen:
            return
        key = key_of(obj)
        self._ahead[key] = obj
        self.set(obj)

    def observe_delete(self, obj: T) -> None:
        """Remove `obj`, which the API no longer has, ahead of the watch."""
        key = key_of(obj)
        self._ahead.pop(key, None)
        self._drop_uid(key, obj.metadata.uid)

    async def _follow(self, since: str) -> str:
        events = self._client.watch(self.resource, since=since, labels=self._labels, fields=self._fields)
        async for event in events:
            since = event.resource_version
            self._seen = max(self._seen, _number(since))
            if event.object is None:
                continue
            key = key_of(event.object)
            if event.type == "DELETED":
                self._passed(key, since)
                self._drop_uid(key, event.object.metadata.uid)
            elif self._passed(key, since):
                self.set(event.object)
        return since

    def _passed(self, key: Key, since: str) -> bool:
        """Tell whether the watch has caught up with our own last write of `key`."""
        ahead = self._ahead.get(key)
        if ahead is not None and _number(ahead.metadata.resource_version) > _number(since):
            return False
        self._ahead.pop(key, None)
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
            some = {key_of(obj): obj for obj in page.items}
            listed |= some
            if not self.synced.is_set():
                await self._take_all(some, listed, budget=budget)
            if not (token := page.continue_):
                break
        await self._take_all([*(self._objects.keys() - listed.keys()), *listed], listed, budget=budget)
        self._seen = _number(page.resource_version)
        for key in tuple(self._ahead):
            if self._passed(key, page.resource_version):
                self._take(key, listed)
        self.synced.set()
        return page.resource_version

    async def _take_all(self, keys: Iterable[Key], listed: Mapping[Key, T], *, budget: TimeBudget) -> None:
        """Apply the listed state of `keys`. Blocking the event loop for 10,000 objects would cost a server its lease."""
        for key in keys:
            await budget.checkpoint()
            if key not in self._ahead:
                self._take(key, listed)

    def _take(self, key: Key, listed: Mapping[Key, T]) -> None:
        """Store the listed form of an object, or remove the object if it is not listed."""
        if key not in listed:
            self.delete(key)
        elif listed[key] is not self.get(key):
            self.set(listed[key])


def _number(version: str) -> int:
    return int(version) if version.isdecimal() else 0


class Informers:
    """Shared informers, one for each resource and selector (client-go: SharedInformerFactory); `run` runs them all."""

    name = "informers"

    def __init__(self, client: Client) -> None:
        self._client = client
        self._informers: dict[tuple[str, ...], Informer[Any]] = {}
        self._indexes: dict[tuple[int, Callable[[Any], Iterable[Any]]], Index[Any, Any]] = {}
        self._subsets: dict[tuple[int, Callable[[Any], bool]], Subset[Any]] = {}
        self._group: asyncio.TaskGroup | None = None
        self._start_budget = TimeBudget()

    def __iter__(self) -> Iterator[Informer[Any]]:
        return iter(tuple(self._informers.values()))

    def of(self, resource: Resource[T], *, labels: str = "", fields: str = "") -> Informer[T]:
        """Return the informer of `resource`, of all its objects or of those selected, made at first use."""
        path = (resource.group, resource.version, resource.plural, labels, fields)
        informer = self._informers.get(path)
        if informer is None:
            informer = self._informers[path] = Informer(self._client, resource, labels=labels, fields=fields)
            self._start(informer)
        return informer

    def index(self, resource: Resource[T], values: Callable[[T], Iterable[V]]) -> Index[T, V]:
        """Return the index of `resource` by `values`; all who ask with the same function share it."""
        informer = self.of(resource)
        found = self._indexes.get((id(informer), values))
        if found is None:
            found = self._indexes[id(informer), values] = Index(informer, values)
        return found

    def subset(self, resource: Resource[T], belongs: Callable[[T], bool]) -> Lister[T]:
        """Return the objects that `belongs` accepts; all who ask with the same function share them."""
        informer = self.of(resource)
        found = self._subsets.get((id(informer), belongs))
        if found is None:
            found = self._subsets[id(informer), belongs] = Subset(informer, belongs)
        return found

    def known(self, resource: Resource[Any]) -> Informer[Any] | None:
        """Return the informer of all objects of `resource` if somebody uses one already."""
        return self._informers.get((resource.group, resource.version, resource.plural, "", ""))

    async def run(self) -> None:
        """Run all informers until cancelled, those asked for later included."""
        async with asyncio.TaskGroup() as group:
            self._group = group
            try:
                for informer in self:
                    self._start(informer)
                await asyncio.Event().wait()
            finally:
                self._group = None

    def _start(self, informer: Informer[Any]) -> None:
        if self._group is not None:
            self._group.create_task(self._run(informer), name=f"informer-{informer.resource.plural}")

    async def _run(self, informer: Informer[Any]) -> None:
        # The first list of an informer compiles the decoder of its kind, which is slow.
        await self._start_budget.checkpoint()
        await informer.run()
