"""
Garbage collector: deletes objects whose owners are gone (pkg/controller/garbagecollector).

Resources that other controllers watch are read from their informers, others from informers that keep metadata
only. New custom resources are discovered every DISCOVERY_PERIOD_SECONDS.
"""

import asyncio
import logging
from dataclasses import replace
from typing import Any

import msgspec

from edgekube.api.errors import Conflict, NotFound
from edgekube.api.resource import AnyResource, Key, key_of
from edgekube.api.types import meta_v1
from edgekube.control.informer import Informer
from edgekube.control.reconcile import Controller
from edgekube.controllers.context import ControllerContext
from edgekube.controllers.controller_refs import references_patch
from edgekube.controllers.garbage_collector.graph import (
    FOREGROUND,
    ORPHAN,
    ObjectNode,
    OwnershipGraph,
    OwnerState,
    decide_deletion,
)
from edgekube.controllers.partial_object import PartialObject

log = logging.getLogger(__name__)

DISCOVERY_PERIOD_SECONDS = 5.0
WORKERS = 4
SYNC_SECONDS = 30.0
"""
How long to wait at the start for kinds that cannot be listed, e.g. since their conversion webhook is gone.

Without them nothing is deleted wrongly: an owner that is not in the graph is asked for by name.
"""
IGNORED_RESOURCES = frozenset({"events", "events.events.k8s.io"})
"""Events have neither owners nor dependents, and there are many."""


class GarbageCollector:
    """Deletes, finalizes and orphans objects; keys are uids."""

    name = "garbage-collector"

    def __init__(self, context: ControllerContext) -> None:
        self._context = context
        self._client = context.client
        self._scheme = context.options.scheme
        self.graph = OwnershipGraph()
        self._loop = Controller[str](self.name, self, workers=WORKERS)
        self._monitors: dict[tuple[str, str], Informer[Any]] = {}
        self._tasks: dict[tuple[str, str], asyncio.Task[None]] = {}

    async def run(self) -> None:
        """Run until cancelled."""
        async with asyncio.TaskGroup() as group:
            self._sync_monitors(group)
            try:
                async with asyncio.timeout(SYNC_SECONDS):
                    for informer in self._monitors.values():
                        await informer.synced.wait()
            except TimeoutError:
                late = [
                    informer.resource.group_resource
                    for informer in self._monitors.values()
                    if not informer.synced.is_set()
                ]
                log.warning("collecting garbage without %s, which cannot be listed", ", ".join(late))
            group.create_task(self._loop.run(), name=self.name)
            while True:
                await asyncio.sleep(DISCOVERY_PERIOD_SECONDS)
                self._sync_monitors(group)

    async def reconcile(self, uid: str) -> float | None:
        """Delete, finalize or orphan the dependents of one object, if necessary."""
        item = self.graph.get(uid)
        if item is None:
            return None
        if item.orphaning:
            return await self._orphan_dependents(item)
        if item.foreground:
            return await self._process_foreground_deletion(item)
        if item.deleting or not item.meta.owner_references:
            return None
        owners = {r.uid: await self._owner(item, r) for r in item.meta.owner_references}
        decided = decide_deletion(item, owners, has_dependents=bool(self.graph.dependents(uid)))
        try:
            if decided.propagation == "Foreground":
                item = await self._unblock_owners(item)
            if decided.propagation:
                # Fails if the object got another owner meanwhile.
                await self._client.delete(
                    item.row,
                    item.key,
                    uid=uid,
                    resource_version=item.meta.resource_version,
                    propagation=decided.propagation,
                )
            elif decided.drop:
                await self._remove_owners(item, decided.drop)
        except NotFound:
            return None
        return None

    async def _unblock_owners(self, item: ObjectNode) -> ObjectNode:
        """
        Set blockOwnerDeletion to false if a dependent is being deleted in the foreground itself.

        Otherwise a cycle of owners would never be deleted.
        """
        if not any(dependent.foreground for dependent in self.graph.dependents(item.uid)):
            return item
        free = [
            msgspec.structs.replace(r, block_owner_deletion=False) if r.block_owner_deletion else r
            for r in item.meta.owner_references
        ]
        found = PartialObject(metadata=item.meta)
        changed = await self._client.patch(
            replace(item.row, type=PartialObject), item.key, references_patch(found, free)
        )
        return replace(item, meta=changed.metadata)

    async def _owner(self, item: ObjectNode, reference: meta_v1.OwnerReference) -> OwnerState:
        known = self.graph.get(reference.uid)
        if known is not None and known.may_own(item):
            return OwnerState.DELETING_DEPENDENTS if known.foreground else OwnerState.EXISTS
        row = self._scheme.by_kind(reference.api_version, reference.kind)
        if row is None:
            # A kind we do not serve now may come back; deleting could not be undone.
            return OwnerState.EXISTS
        if row.namespaced and not item.key.namespace:
            # Not allowed, and never resolvable (KEP-2336): leave it alone.
            return OwnerState.EXISTS
        key = Key(item.key.namespace if row.namespaced else "", reference.name)
        try:
            live = await self._client.get(replace(row, type=PartialObject), key)
        except NotFound:
            return OwnerState.ABSENT
        assert isinstance(live, PartialObject)
        return OwnerState.EXISTS if live.metadata.uid == reference.uid else OwnerState.ABSENT

    async def _process_foreground_deletion(self, item: ObjectNode) -> float | None:
        """Remove the finalizer once no blocking dependents are left; queue the remaining ones."""
        if not self.graph.blocking(item.uid):
            await self._without_finalizer(item, FOREGROUND)
        for dependent in self.graph.dependents(item.uid):
            if not dependent.deleting:
                self._loop.queue.add(dependent.uid)
        return None

    async def _orphan_dependents(self, item: ObjectNode) -> float | None:
        """Remove the owner reference from all dependents, then the finalizer."""
        for dependent in self.graph.dependents(item.uid):
            try:
                await self._remove_owners(dependent, frozenset({item.uid}))
            except NotFound:
                continue
        await self._without_finalizer(item, ORPHAN)
        return None

    async def _remove_owners(self, item: ObjectNode, owners: frozenset[str]) -> None:
        rest = [r for r in item.meta.owner_references if r.uid not in owners]
        found = PartialObject(metadata=item.meta)
        await self._client.patch(
            replace(item.row, type=PartialObject), item.key, references_patch(found, rest)
        )

    async def _without_finalizer(self, item: ObjectNode, finalizer: str) -> None:
        rest = [name for name in item.meta.finalizers if name != finalizer]
        meta = {"uid": item.uid, "resourceVersion": item.meta.resource_version, "finalizers": rest}
        try:
            await self._client.patch(replace(item.row, type=PartialObject), item.key, {"metadata": meta})
        except NotFound:
            return
        except Conflict:
            # The watch brings the newer version, which queues it again.
            self._loop.queue.add_after(item.uid, 0.1)

    def _sync_monitors(self, group: asyncio.TaskGroup) -> None:
        rows: dict[tuple[str, str], AnyResource] = {}
        for row in self._scheme:
            if {"list", "watch", "delete"} <= set(row.verbs) and row.group_resource not in IGNORED_RESOURCES:
                # Another version shows the same objects.
                rows.setdefault((row.group, row.plural), row)
        for path in self._monitors.keys() - rows.keys():
            self._stop_monitor(path)
        for path, row in rows.items():
            if path not in self._monitors:
                self._start_monitor(path, row, group)

    def _start_monitor(self, path: tuple[str, str], row: AnyResource, group: asyncio.TaskGroup) -> None:
        informer = self._context.informers.known(row)
        if informer is None:
            informer = Informer(self._client, replace(row, type=PartialObject))
            self._tasks[path] = group.create_task(informer.run(), name=f"informer-{row.plural}-metadata")
        self._monitors[path] = informer
        informer.subscribe(lambda old, new: self._changed(row, old, new))

    def _stop_monitor(self, path: tuple[str, str]) -> None:
        informer = self._monitors.pop(path)
        if task := self._tasks.pop(path, None):
            task.cancel()
            informer.replace(())

    def _changed(self, row: AnyResource, old: Any, new: Any) -> None:
        if new is None or (old is not None and old.metadata.uid != new.metadata.uid):
            self._gone(old.metadata.uid)
        if new is None:
            return
        item = ObjectNode(row, key_of(new), new.metadata)
        before = self.graph.get(item.uid)
        self.graph.set(item)
        if item.foreground or item.orphaning:
            self._loop.queue.add(item.uid)
        owners = item.meta.owner_references
        is_news = before is None or before.meta.owner_references != owners or before.deleting != item.deleting
        if is_news and not self.graph.has_living_owners(item):
            self._loop.queue.add(item.uid)
        if before is not None:
            self._owners_wait(before)

    def _gone(self, uid: str) -> None:
        item = self.graph.get(uid)
        self.graph.drop(uid)
        for dependent in self.graph.dependents(uid):
            self._loop.queue.add(dependent.uid)
        if item is not None:
            self._owners_wait(item)

    def _owners_wait(self, item: ObjectNode) -> None:
        for reference in item.meta.owner_references:
            owner = self.graph.get(reference.uid)
            if owner is not None and owner.foreground:
                self._loop.queue.add(reference.uid)


def build(context: ControllerContext) -> GarbageCollector:
    """Return the controller."""
    return GarbageCollector(context)
