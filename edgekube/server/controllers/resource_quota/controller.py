"""Recalculates the usage of ResourceQuotas, which frees the quota that deleted objects used.

Admission charges a quota before the new object is stored, so a recalculated usage can be too low for a
moment. A lower usage is therefore written only after the quota has been unchanged for `SETTLE_SECONDS`.
"""

import asyncio
from collections.abc import Iterable, Mapping
from typing import Any

import msgspec

from edgekube.api import quantity
from edgekube.api.helpers.pod_phases import TERMINAL_PHASES
from edgekube.api.kinds import core_v1 as core
from edgekube.api.quota import evaluation
from edgekube.api.resource import AnyResource, Key, Object, key_of
from edgekube.api.types import core_v1
from edgekube.client.control.index import Index, namespace_of
from edgekube.client.control.informer import Informer
from edgekube.client.control.reconcile import Controller
from edgekube.client.control.writer import ObjectWriter
from edgekube.lib.supervisor import Component, supervise
from edgekube.server.controllers.context import ControllerContext
from edgekube.server.controllers.metadata_informers import MetadataInformers
from edgekube.server.controllers.partial_object import PartialObject

SETTLE_SECONDS = 0.5
RESYNC_SECONDS = 300.0
"""The interval between recalculations when nothing changes."""
SYNC_CHECK_SECONDS = 5.0
"""The delay before retrying a quota whose objects have not been listed yet."""
WORKERS = 5
SHARED_INFORMERS: Mapping[str, AnyResource] = {
    "pods": core.PODS,
    "services": core.SERVICES,
    "persistentvolumeclaims": core.PERSISTENT_VOLUME_CLAIMS,
}


class ResourceQuotaReconciler:
    """Writes the status of each ResourceQuota."""

    name = "resourcequota"

    def __init__(self, context: ControllerContext) -> None:
        self.quotas = context.informers.of(core.RESOURCE_QUOTAS)
        self._context = context
        self._by_namespace = Index(self.quotas, namespace_of)
        self._writer = ObjectWriter(context.client, self.quotas)
        self._loop = Controller[Key](self.name, self, workers=WORKERS)
        self._loop.watch(self.quotas, lambda found: [key_of(found)])
        self._objects: dict[str, Index[Any, str]] = {}
        self._informers = MetadataInformers(
            context, self._counted_resources, on_start=self._watch_metadata, on_change=self._recount
        )
        self.quotas.subscribe(self._quota_changed)
        self._seen: dict[Key, tuple[str, float]] = {}
        for resource in SHARED_INFORMERS.values():
            self._watch(context.informers.of(resource), context.informers.index(resource, namespace_of))

    async def run(self) -> None:
        """Run the controller and its additional informers until the task is canceled."""
        await supervise(Component("informers", self._informers.run), Component("workers", self._loop.run))

    async def reconcile(self, key: Key) -> float | None:
        """Recalculate the usage of one ResourceQuota."""
        quota = self.quotas.get(key)
        if quota is None or quota.metadata.deletion_timestamp:
            self._seen.pop(key, None)
            return None
        names = quota.spec.hard
        for resource in evaluation.resources_of(names):
            if not self._can_count(resource):
                # Do not block a worker here. A resource that cannot be listed would stall all quotas.
                return SYNC_CHECK_SECONDS
        used = self._calculate_usage(quota)
        # The cached quota may have changed in the meantime.
        if self.quotas.get(key) is not quota:
            return 0.0
        status = core_v1.ResourceQuotaStatus(hard=dict(names), used=used)
        if _is_same_status(status, quota.status):
            return RESYNC_SECONDS
        if _is_any_lower(used, quota.status.used) and (wait := self._settle_delay(key, quota)) > 0:
            return wait
        await self._writer.update(msgspec.structs.replace(quota, status=status), subresource="status")
        # Admission did not charge for newly limited resources until this write, so recalculate soon.
        return RESYNC_SECONDS if quota.status.hard.keys() >= names.keys() else 2 * SETTLE_SECONDS

    def _settle_delay(self, key: Key, quota: core_v1.ResourceQuota) -> float:
        """Return the seconds to wait before a ResourceQuota's recorded usage may be lowered.

        The quota must first stay unchanged for `SETTLE_SECONDS`.
        """
        version = quota.metadata.resource_version
        now = asyncio.get_running_loop().time()
        known, since = self._seen.get(key, ("", now))
        if known != version:
            known, since = self._seen[key] = (version, now)
        return since + SETTLE_SECONDS - now

    def _calculate_usage(self, quota: core_v1.ResourceQuota) -> dict[str, str]:
        quota_json = msgspec.to_builtins(quota)
        namespace = quota.metadata.namespace
        now = self._context.clock()
        usages: list[Mapping[str, str]] = []
        for resource in evaluation.resources_of(quota.spec.hard):
            evaluator = evaluation.evaluator_of(resource)
            for obj in self._objects[resource].of(namespace) if resource in self._objects else ():
                object_json = msgspec.to_builtins(obj)
                if evaluation.matches_quota(quota_json, evaluator, object_json, quota.spec.hard):
                    usages.append(evaluator.usage(object_json, now))
        return evaluation.total(usages, quota.spec.hard)

    def _can_count(self, name: str) -> bool:
        """Return whether the objects of a resource are cached, or the resource does not exist."""
        if name in SHARED_INFORMERS:
            return self._context.informers.of(SHARED_INFORMERS[name]).synced.is_set()
        return self._informers.is_synced(name) or name not in self._countable_resources()

    def _countable_resources(self) -> set[str]:
        scheme = self._context.options.scheme
        return {each.group_resource for each in scheme if each.namespaced and "watch" in each.verbs}

    def _counted_resources(self) -> set[str]:
        """Return the names of the resources that a quota counts and that have no shared informer."""
        counted = {name for quota in self.quotas for name in evaluation.resources_of(quota.spec.hard)}
        return (counted & self._countable_resources()) - SHARED_INFORMERS.keys()

    def _quota_changed(self, old: core_v1.ResourceQuota | None, new: core_v1.ResourceQuota | None) -> None:
        if old is None or new is None or old.spec.hard != new.spec.hard:
            self._informers.refresh()

    def _recount(self, resource: str) -> None:
        """Queue all quotas that count a resource whose informer has synced or stopped."""
        if not self._informers.is_synced(resource):
            del self._objects[resource]
        for quota in self.quotas:
            if resource in evaluation.resources_of(quota.spec.hard):
                self._loop.queue.add(key_of(quota))

    def _watch_metadata(self, informer: Informer[PartialObject]) -> None:
        self._watch(informer, Index(informer, namespace_of))

    def _watch(self, informer: Informer[Any], by_namespace: Index[Any, str]) -> None:
        resource = informer.resource.group_resource
        self._objects[resource] = by_namespace

        def changed(old: Object | None, new: Object | None) -> None:
            if _may_free_quota(old, new):
                self._requeue(resource, (new or old).metadata.namespace)  # type: ignore[union-attr]

        informer.subscribe(changed)

    def _requeue(self, resource: str, namespace: str) -> None:
        for quota in self._by_namespace.of(namespace):
            if resource in evaluation.resources_of(quota.spec.hard):
                self._loop.queue.add(key_of(quota))


def _may_free_quota(old: Object | None, new: Object | None) -> bool:
    """Return whether a change to an object requires quota usage to be recalculated.

    This is the case if the change may lower the usage, or if quota admission does not account for it.
    """
    if old is None or new is None:
        return new is None
    if isinstance(old, core_v1.Pod) and isinstance(new, core_v1.Pod):
        has_terminated = new.status.phase in TERMINAL_PHASES and old.status.phase not in TERMINAL_PHASES
        return has_terminated or _quota_fields(old.spec) != _quota_fields(new.spec)
    if isinstance(new, PartialObject):
        return False
    return bool(old.metadata.resource_version != new.metadata.resource_version)


def _quota_fields(spec: core_v1.PodSpec) -> object:
    """Return the parts of a pod's spec that affect its quota usage."""
    return spec.containers, spec.init_containers, spec.resources, spec.active_deadline_seconds is None


def _is_same_status(new: core_v1.ResourceQuotaStatus, old: core_v1.ResourceQuotaStatus) -> bool:
    return _equal(new.hard, old.hard) and _equal(new.used, old.used)


def _equal(new: Mapping[str, str], old: Mapping[str, str]) -> bool:
    return new.keys() == old.keys() and all(
        quantity.parse(new[name]) == quantity.parse(old[name]) for name in new
    )


def _is_any_lower(new: Mapping[str, str], old: Mapping[str, str]) -> bool:
    names: Iterable[str] = new.keys() & old.keys()
    return any(quantity.parse(new[name]) < quantity.parse(old[name]) for name in names)


def build(context: ControllerContext) -> ResourceQuotaReconciler:
    """Create the ResourceQuota controller."""
    return ResourceQuotaReconciler(context)
