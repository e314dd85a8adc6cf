"""Recalculates the usage of ResourceQuotas, which frees the quota that deleted objects used.

Admission charges a quota before the new object is stored, so a recalculated usage can be too low for a
moment. A lower usage is therefore written only after the quota has been unchanged for `SETTLE_SECONDS`.
"""

import asyncio
from collections.abc import Iterable, Mapping
from dataclasses import replace
from typing import Any

import msgspec

from edgekube.api import quantity
from edgekube.api.helpers.pod_phases import TERMINAL_PHASES
from edgekube.api.kinds import core_v1 as core
from edgekube.api.quota import evaluation
from edgekube.api.resource import AnyResource, Key, Object, key_of
from edgekube.api.types import core_v1
from edgekube.control.index import Index, namespace_of
from edgekube.control.informer import Informer
from edgekube.control.reconcile import Controller
from edgekube.control.writer import ObjectWriter
from edgekube.controllers.context import ControllerContext
from edgekube.controllers.partial_object import PartialObject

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
        self._synced: dict[str, asyncio.Event] = {}
        self._group: asyncio.TaskGroup | None = None
        self._seen: dict[Key, tuple[str, float]] = {}
        for resource, api_resource in SHARED_INFORMERS.items():
            self._watch(
                resource,
                context.informers.of(api_resource),
                context.informers.index(api_resource, namespace_of),
            )

    async def run(self) -> None:
        """Run the controller and its additional informers until the task is canceled."""
        async with asyncio.TaskGroup() as group:
            self._group = group
            try:
                await self._loop.run()
            finally:
                self._group = None

    async def reconcile(self, key: Key) -> float | None:
        """Recalculate the usage of one ResourceQuota."""
        quota = self.quotas.get(key)
        if quota is None or quota.metadata.deletion_timestamp:
            self._seen.pop(key, None)
            return None
        names = quota.spec.hard
        for resource in evaluation.resources_of(names):
            if not self._ensure_watched(resource):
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

    def _ensure_watched(self, resource: str) -> bool:
        """Start watching a resource type that a quota counts, unless it is already watched.

        Return whether the cache of that resource type has synced.
        """
        if resource not in self._objects:
            api_resource = self._find_resource(resource)
            if api_resource is None or self._group is None:
                # The resource does not exist, so its usage is zero.
                return True
            informer = Informer(
                self._context.client,
                replace(api_resource, type=PartialObject),
                errors=self._context.informers.errors,
            )
            self._watch(resource, informer, Index(informer, namespace_of))
            self._group.create_task(informer.run(), name=f"quota-{resource}")
            self._group.create_task(self._requeue_when_synced(resource), name=f"quota-{resource}-synced")
        return self._synced[resource].is_set()

    async def _requeue_when_synced(self, resource: str) -> None:
        await self._synced[resource].wait()
        for quota in self.quotas:
            if resource in evaluation.resources_of(quota.spec.hard):
                self._loop.queue.add(key_of(quota))

    def _find_resource(self, resource: str) -> AnyResource | None:
        plural, _, group = resource.partition(".")
        candidates = (
            api_resource
            for api_resource in self._context.options.scheme
            if (api_resource.plural, api_resource.group) == (plural, group)
        )
        return next((api_resource for api_resource in candidates if api_resource.namespaced), None)

    def _watch(self, resource: str, informer: Informer[Any], by_namespace: Index[Any, str]) -> None:
        self._objects[resource] = by_namespace
        self._synced[resource] = informer.synced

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
