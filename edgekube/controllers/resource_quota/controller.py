"""
ResourceQuota controller: recalculates usage, and so frees what deleted objects used.

Admission charges a quota before the object is written, so a recalculated usage may be too low: it is written
only when the quota has not been charged for SETTLE_SECONDS.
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
"""Time between two recalculations without any change."""
SYNC_CHECK_SECONDS = 5.0
"""Until a quota is looked at again whose objects could not be listed yet."""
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
        for resource, row in SHARED_INFORMERS.items():
            self._follow(resource, context.informers.of(row), context.informers.index(row, namespace_of))

    async def run(self) -> None:
        """Run until cancelled."""
        async with asyncio.TaskGroup() as group:
            self._group = group
            try:
                await self._loop.run()
            finally:
                self._group = None

    async def reconcile(self, key: Key) -> float | None:
        """Recalculate one quota."""
        found = self.quotas.get(key)
        if found is None or found.metadata.deletion_timestamp:
            self._seen.pop(key, None)
            return None
        names = found.spec.hard
        for resource in evaluation.resources_of(names):
            if not self._ready(resource):
                # No worker waits for it: a kind that cannot be listed would hold up all namespaces' quotas.
                return SYNC_CHECK_SECONDS
        used = self._count(found)
        # The cache may have moved while we waited.
        if self.quotas.get(key) is not found:
            return 0.0
        status = core_v1.ResourceQuotaStatus(hard=dict(names), used=used)
        if _same(status, found.status):
            return RESYNC_SECONDS
        if _lower(used, found.status.used) and (wait := self._settling(key, found)) > 0:
            return wait
        await self._writer.update(msgspec.structs.replace(found, status=status), subresource="status")
        # Until now nobody was charged for what it newly limits: look again.
        return RESYNC_SECONDS if found.status.hard.keys() >= names.keys() else 2 * SETTLE_SECONDS

    def _settling(self, key: Key, found: core_v1.ResourceQuota) -> float:
        """Return the seconds until a lower usage may be written."""
        version = found.metadata.resource_version
        now = asyncio.get_running_loop().time()
        known, since = self._seen.get(key, ("", now))
        if known != version:
            known, since = self._seen[key] = (version, now)
        return since + SETTLE_SECONDS - now

    def _count(self, found: core_v1.ResourceQuota) -> dict[str, str]:
        tree = msgspec.to_builtins(found)
        namespace = found.metadata.namespace
        now = self._context.clock()
        usages: list[Mapping[str, str]] = []
        for resource in evaluation.resources_of(found.spec.hard):
            evaluator = evaluation.evaluator_of(resource)
            for obj in self._objects[resource].of(namespace) if resource in self._objects else ():
                one = msgspec.to_builtins(obj)
                if evaluation.matches_quota(tree, evaluator, one, found.spec.hard):
                    usages.append(evaluator.usage(one, now))
        return evaluation.total(usages, found.spec.hard)

    def _ready(self, resource: str) -> bool:
        """Follow a resource from now on; False while its cache is being filled."""
        if resource not in self._objects:
            row = self._row(resource)
            if row is None or self._group is None:
                # No such resource: none is used.
                return True
            informer = Informer(self._context.client, replace(row, type=PartialObject))
            self._follow(resource, informer, Index(informer, namespace_of))
            self._group.create_task(informer.run(), name=f"quota-{resource}")
            self._group.create_task(self._requeue_when_synced(resource), name=f"quota-{resource}-synced")
        return self._synced[resource].is_set()

    async def _requeue_when_synced(self, resource: str) -> None:
        await self._synced[resource].wait()
        for found in self.quotas:
            if resource in evaluation.resources_of(found.spec.hard):
                self._loop.queue.add(key_of(found))

    def _row(self, resource: str) -> AnyResource | None:
        plural, _, group = resource.partition(".")
        rows = (row for row in self._context.options.scheme if (row.plural, row.group) == (plural, group))
        return next((row for row in rows if row.namespaced), None)

    def _follow(self, resource: str, informer: Informer[Any], by_namespace: Index[Any, str]) -> None:
        self._objects[resource] = by_namespace
        self._synced[resource] = informer.synced

        def changed(old: Object | None, new: Object | None) -> None:
            if _may_free_quota(old, new):
                self._requeue(resource, (new or old).metadata.namespace)  # type: ignore[union-attr]

        informer.subscribe(changed)

    def _requeue(self, resource: str, namespace: str) -> None:
        for found in self._by_namespace.of(namespace):
            if resource in evaluation.resources_of(found.spec.hard):
                self._loop.queue.add(key_of(found))


def _may_free_quota(old: Object | None, new: Object | None) -> bool:
    """Tell whether a change may lower the usage, or is one that admission does not see."""
    if old is None or new is None:
        return new is None
    if isinstance(old, core_v1.Pod) and isinstance(new, core_v1.Pod):
        ended = new.status.phase in TERMINAL_PHASES and old.status.phase not in TERMINAL_PHASES
        return ended or _charged_by(old.spec) != _charged_by(new.spec)
    if isinstance(new, PartialObject):
        return False
    return bool(old.metadata.resource_version != new.metadata.resource_version)


def _charged_by(spec: core_v1.PodSpec) -> object:
    return spec.containers, spec.init_containers, spec.resources, spec.active_deadline_seconds is None


def _same(new: core_v1.ResourceQuotaStatus, old: core_v1.ResourceQuotaStatus) -> bool:
    return _equal(new.hard, old.hard) and _equal(new.used, old.used)


def _equal(new: Mapping[str, str], old: Mapping[str, str]) -> bool:
    return new.keys() == old.keys() and all(
        quantity.parse(new[name]) == quantity.parse(old[name]) for name in new
    )


def _lower(new: Mapping[str, str], old: Mapping[str, str]) -> bool:
    names: Iterable[str] = new.keys() & old.keys()
    return any(quantity.parse(new[name]) < quantity.parse(old[name]) for name in names)


def build(context: ControllerContext) -> ResourceQuotaReconciler:
    """Return the controller."""
    return ResourceQuotaReconciler(context)
