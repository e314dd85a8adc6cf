"""Deletes objects whose owners no longer exist, like Kubernetes' pkg/controller/garbagecollector.

The garbage collector reuses the informers of other controllers where they exist. For all other resources, it
starts informers that keep only metadata.
"""

import logging
from dataclasses import replace
from functools import partial
from typing import Any

import msgspec

from edgekube.api.errors import Conflict, NotFound
from edgekube.api.resource import AnyResource, Key, key_of
from edgekube.api.types import meta_v1
from edgekube.client.control.informer import Informer
from edgekube.client.control.reconcile import Controller
from edgekube.lib.supervisor import Component, LoopGroup
from edgekube.lib.tasks import time_limit
from edgekube.server.controllers.context import ControllerContext
from edgekube.server.controllers.controller_refs import references_patch
from edgekube.server.controllers.garbage_collector.graph import (
    FOREGROUND,
    ORPHAN,
    ObjectNode,
    OwnershipGraph,
    OwnerState,
    decide_deletion,
)
from edgekube.server.controllers.metadata_informers import MetadataInformers
from edgekube.server.controllers.partial_object import PartialObject

log = logging.getLogger(__name__)

WORKERS = 4
SYNC_TIMEOUT_SECONDS = 30.0
"""The time to wait at startup for resources that cannot be listed, for example because their conversion
webhook is unavailable. Starting without them is safe, because an owner that is missing from the graph is
looked up in the API.
"""
IGNORED_RESOURCES = frozenset({"events", "events.events.k8s.io"})
"""Events are not watched, because they are numerous and have neither owners nor dependents."""


class GarbageCollector:
    """Deletes objects whose owners no longer exist, and handles cascading deletion.

    It implements the Foreground and Orphan propagation policies. The work queue keys are object UIDs.
    """

    name = "garbage-collector"

    def __init__(self, context: ControllerContext) -> None:
        self._context = context
        self._client = context.client
        self._scheme = context.options.scheme
        self.graph = OwnershipGraph()
        self._loop = Controller[str](self.name, self, workers=WORKERS, namespace_of=self._namespace_of)
        self._loop.report_errors_on(context.informers.errors, self._object_of)
        self._informers = MetadataInformers(context, self._unwatched_resources, on_start=self._subscribe)
        self._shared: dict[str, Informer[Any]] = {}
        """The informers of other controllers, by the name of their resource."""

    def _namespace_of(self, uid: str) -> str:
        item = self.graph.get(uid)
        return item.key.namespace if item else ""

    def _object_of(self, uid: str) -> PartialObject | None:
        item = self.graph.get(uid)
        if item is None:
            return None
        return PartialObject(
            api_version=item.resource.api_version, kind=item.resource.kind, metadata=item.meta
        )

    async def run(self) -> None:
        """Watch all resources and collect garbage until the task is canceled."""
        for resource in self._collected_resources():
            informer = self._context.informers.known(resource)
            if informer is not None and resource.group_resource not in self._shared:
                self._shared[resource.group_resource] = informer
                self._subscribe(informer)
        async with LoopGroup() as group:
            group.start(Component("informers", self._informers.run))
            await self._informers.started.wait()
            await _wait_for_sync([*self._shared.values(), *self._informers])
            await self._loop.run()

    async def reconcile(self, uid: str) -> float | None:
        """Delete one object if its owners are gone, or continue its foreground or orphaning deletion."""
        item = self.graph.get(uid)
        if item is None:
            return None
        if item.orphaning:
            return await self._orphan_dependents(item)
        if item.foreground:
            return await self._process_foreground_deletion(item)
        if item.deleting or not item.meta.owner_references:
            return None
        owners = {r.uid: await self._owner_state(item, r) for r in item.meta.owner_references}
        decision = decide_deletion(item, owners, has_dependents=bool(self.graph.dependents(uid)))
        try:
            if decision.propagation == "Foreground":
                item = await self._unblock_owners(item)
            if decision.propagation:
                # The resource version makes this fail if the object has gained another owner in the meantime.
                await self._client.delete(
                    item.resource,
                    item.key,
                    uid=uid,
                    resource_version=item.meta.resource_version,
                    propagation=decision.propagation,
                )
            elif decision.drop:
                await self._remove_owners(item, decision.drop)
        except NotFound:
            return None
        return None

    async def _unblock_owners(self, item: ObjectNode) -> ObjectNode:
        """Clear an object's `blockOwnerDeletion` flags if one of its dependents is in foreground deletion.

        Without this, objects that own each other in a cycle would never be deleted.
        """
        if not any(dependent.foreground for dependent in self.graph.dependents(item.uid)):
            return item
        non_blocking = [
            msgspec.structs.replace(r, block_owner_deletion=False) if r.block_owner_deletion else r
            for r in item.meta.owner_references
        ]
        found = PartialObject(metadata=item.meta)
        changed = await self._client.patch(
            replace(item.resource, type=PartialObject), item.key, references_patch(found, non_blocking)
        )
        return msgspec.structs.replace(item, meta=changed.metadata)

    async def _owner_state(self, item: ObjectNode, reference: meta_v1.OwnerReference) -> OwnerState:
        """Return whether an object's owner exists, is absent, or is deleting its dependents.

        If the owner is not in the ownership graph, it is looked up on the API server.
        """
        known = self.graph.get(reference.uid)
        if known is not None and known.may_own(item):
            return OwnerState.DELETING_DEPENDENTS if known.foreground else OwnerState.EXISTS
        resource = self._scheme.by_kind(reference.api_version, reference.kind)
        if resource is None:
            # A kind that is not served now may return later, and a deletion could not be undone.
            return OwnerState.EXISTS
        if resource.namespaced and not item.key.namespace:
            # A cluster-scoped object cannot have a namespaced owner (KEP-2336). Keep the object.
            return OwnerState.EXISTS
        key = Key(item.key.namespace if resource.namespaced else "", reference.name)
        try:
            live = await self._client.get(replace(resource, type=PartialObject), key)
        except NotFound:
            return OwnerState.ABSENT
        assert isinstance(live, PartialObject)
        return OwnerState.EXISTS if live.metadata.uid == reference.uid else OwnerState.ABSENT

    async def _process_foreground_deletion(self, item: ObjectNode) -> float | None:
        """Queue an object's dependents, and remove its finalizer once none of them blocks its deletion."""
        if not self.graph.blocking(item.uid):
            await self._remove_finalizer(item, FOREGROUND)
        for dependent in self.graph.dependents(item.uid):
            if not dependent.deleting:
                self._loop.queue.add(dependent.uid)
        return None

    async def _orphan_dependents(self, item: ObjectNode) -> float | None:
        """Remove an object from the owner references of its dependents, then remove its finalizer."""
        for dependent in self.graph.dependents(item.uid):
            try:
                await self._remove_owners(dependent, frozenset({item.uid}))
            except NotFound:
                continue
        await self._remove_finalizer(item, ORPHAN)
        return None

    async def _remove_owners(self, item: ObjectNode, owners: frozenset[str]) -> None:
        rest = [r for r in item.meta.owner_references if r.uid not in owners]
        found = PartialObject(metadata=item.meta)
        await self._client.patch(
            replace(item.resource, type=PartialObject), item.key, references_patch(found, rest)
        )

    async def _remove_finalizer(self, item: ObjectNode, finalizer: str) -> None:
        rest = [name for name in item.meta.finalizers if name != finalizer]
        meta = {"uid": item.uid, "resourceVersion": item.meta.resource_version, "finalizers": rest}
        try:
            await self._client.patch(replace(item.resource, type=PartialObject), item.key, {"metadata": meta})
        except NotFound:
            return
        except Conflict:
            # The cached version is stale. Retry after the watch has delivered the newer one.
            self._loop.queue.add_after(item.uid, 0.1)

    def _collected_resources(self) -> list[AnyResource]:
        return [
            resource
            for resource in self._scheme
            if {"list", "watch", "delete"} <= set(resource.verbs)
            and resource.group_resource not in IGNORED_RESOURCES
        ]

    def _unwatched_resources(self) -> set[str]:
        """Return the names of the resources for which no other controller has an informer."""
        return {resource.group_resource for resource in self._collected_resources()} - self._shared.keys()

    def _subscribe(self, informer: Informer[Any]) -> None:
        informer.subscribe(lambda old, new: self._on_change(informer.resource, old, new))
        informer.subscribe(partial(self._context.options.on_object_change, informer.resource))

    def _on_change(self, resource: AnyResource, old: Any, new: Any) -> None:
        if new is None or (old is not None and old.metadata.uid != new.metadata.uid):
            self._on_delete(old.metadata.uid)
        if new is None:
            return
        item = ObjectNode(resource, key_of(new), new.metadata)
        previous = self.graph.get(item.uid)
        self.graph.set(item)
        if item.foreground or item.orphaning:
            self._loop.queue.add(item.uid)
        owners = item.meta.owner_references
        has_changed = (
            previous is None or previous.meta.owner_references != owners or previous.deleting != item.deleting
        )
        if has_changed and not self.graph.has_living_owners(item):
            self._loop.queue.add(item.uid)
        if previous is not None:
            self._queue_waiting_owners(previous)

    def _on_delete(self, uid: str) -> None:
        item = self.graph.get(uid)
        self.graph.drop(uid)
        for dependent in self.graph.dependents(uid):
            self._loop.queue.add(dependent.uid)
        if item is not None:
            self._queue_waiting_owners(item)

    def _queue_waiting_owners(self, item: ObjectNode) -> None:
        """Queue the owners whose foreground deletion is waiting for this object to be deleted."""
        for reference in item.meta.owner_references:
            owner = self.graph.get(reference.uid)
            if owner is not None and owner.foreground:
                self._loop.queue.add(reference.uid)


async def _wait_for_sync(informers: list[Informer[Any]]) -> None:
    try:
        async with time_limit(SYNC_TIMEOUT_SECONDS):
            for informer in informers:
                await informer.synced.wait()
    except TimeoutError:
        log.warning(
            "starting garbage collection without these resources, which cannot be listed: %s",
            ", ".join(each.resource.group_resource for each in informers if not each.synced.is_set()),
        )


def build(context: ControllerContext) -> GarbageCollector:
    """Create the garbage collector."""
    return GarbageCollector(context)
