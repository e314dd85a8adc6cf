"""
ReplicaSet controller, which also runs ReplicationControllers (pkg/controller/replicaset).

A ReplicationController is a ReplicaSet whose selector is a plain map: `ReplicaSetAdapter` converts it.
"""

import asyncio
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from functools import partial
from typing import Generic, TypeVar

import msgspec

from edgekube.api.errors import Forbidden, StatusError
from edgekube.api.helpers.selectors import is_empty
from edgekube.api.kinds import apps_v1 as apps
from edgekube.api.kinds import core_v1 as core
from edgekube.api.resource import Key, Object, Resource, key_of
from edgekube.api.types import apps_v1, core_v1
from edgekube.control.index import Index, namespace_of
from edgekube.control.reconcile import Controller
from edgekube.control.writer import ObjectWriter
from edgekube.controllers.context import ControllerContext
from edgekube.controllers.controller_refs import (
    claim_objects,
    count_owned,
    get_controller_of,
    owner_or_adopter_keys,
    owner_or_namespace,
)
from edgekube.controllers.pod_creation import create_in_batches
from edgekube.controllers.replicaset import replication_controller
from edgekube.controllers.replicaset.plan import (
    Plan,
    new_pod,
    plan,
    with_replica_failure,
    without_replica_failure,
)

WORKERS = 4


T = TypeVar("T", bound=Object)


@dataclass(frozen=True, slots=True)
class ReplicaSetAdapter(Generic[T]):
    """Converts a kind that this controller runs to and from a ReplicaSet."""

    resource: Resource[T]
    kind: str
    as_replica_set: Callable[[T], apps_v1.ReplicaSet]
    status: Callable[[T, apps_v1.ReplicaSetStatus], T]
    """Returns the object with another status."""


class ReplicaSetReconciler(Generic[T]):
    """Creates and deletes pods until each ReplicaSet has spec.replicas."""

    def __init__(self, context: ControllerContext, form: ReplicaSetAdapter[T]) -> None:
        self.sets = context.informers.of(form.resource)
        self.pods = context.informers.of(core.PODS)
        self._adapter = form
        self._set_writer = ObjectWriter(context.client, self.sets)
        self._pod_writer = ObjectWriter(context.client, self.pods)
        self._clock = context.clock
        self._times = context.recorded_times()
        self._events = context.events.recorder(f"{form.kind.lower()}-controller")
        self._by_owner = context.informers.index(core.PODS, owner_or_namespace)
        self._families = Index(self.sets, lambda rs: [ref.uid for ref in [get_controller_of(rs)] if ref])
        self._in_namespace = Index(self.sets, namespace_of)

    def keys_of_pod(self, pod: core_v1.Pod) -> Iterable[Key]:
        """Return the keys of the ReplicaSets to reconcile when a pod changes."""
        return owner_or_adopter_keys(
            pod,
            self._adapter.kind,
            by_namespace=self._in_namespace,
            selector_of=lambda owner: self._adapter.as_replica_set(owner).spec.selector,
        )

    async def reconcile(self, key: Key) -> float | None:
        """Take one ReplicaSet a step towards its spec."""
        stored = self.sets.get(key)
        if stored is None or is_empty((found := self._adapter.as_replica_set(stored)).spec.selector):
            return None
        candidates = (*self._by_owner.of(found.metadata.uid), *self._by_owner.of(found.metadata.namespace))
        pods = await claim_objects(
            found, found.spec.selector, candidates, owners=self._set_writer, objects=self._pod_writer
        )
        decided = plan(found, pods, self._related(found), self._clock(), parse=self._times.parse)
        try:
            await self._manage(found, decided)
        except ExceptionGroup as group:
            error = group.exceptions[0]
            if isinstance(error, StatusError):
                await self._failed(stored, decided, error)
            raise error from group
        # Created and deleted pods trigger another reconcile, which counts them.
        if not (decided.create or decided.delete):
            await self._write(stored, without_replica_failure(decided.status))
        return decided.requeue_after

    def _related(self, owner: apps_v1.ReplicaSet) -> Iterable[core_v1.Pod]:
        reference = get_controller_of(owner)
        family = self._families.of(reference.uid) if reference else (owner,)
        return (pod for member in family for pod in self._by_owner.of(member.metadata.uid))

    async def _manage(self, owner: apps_v1.ReplicaSet, decided: Plan) -> None:
        await create_in_batches([owner] * decided.create, self._create, owner=owner, owners=self.sets)
        async with asyncio.TaskGroup() as group:
            for pod in decided.delete:
                group.create_task(self._delete(owner, pod))

    async def _create(self, owner: apps_v1.ReplicaSet) -> None:
        pod = await self._pod_writer.create(new_pod(owner))
        self._events.normal(owner, "SuccessfulCreate", f"Created pod: {pod.metadata.name}")

    async def _delete(self, owner: apps_v1.ReplicaSet, pod: core_v1.Pod) -> None:
        if await self._pod_writer.delete(pod):
            self._events.normal(owner, "SuccessfulDelete", f"Deleted pod: {pod.metadata.name}")

    async def _failed(self, owner: T, decided: Plan, error: StatusError) -> None:
        reason, verb = ("FailedCreate", "creating") if decided.create else ("FailedDelete", "deleting")
        message = str(error)
        if _namespace_ending(error):
            return
        self._events.warning(self._adapter.as_replica_set(owner), reason, f"Error {verb}: {message}")
        await self._write(
            owner, with_replica_failure(decided.status, reason=reason, message=message, now=self._clock())
        )

    async def _write(self, owner: T, status: apps_v1.ReplicaSetStatus) -> None:
        if status != self._adapter.as_replica_set(owner).status:
            await self._set_writer.update(self._adapter.status(owner, status), subresource="status")


def _namespace_ending(error: StatusError) -> bool:
    return isinstance(error, Forbidden) and any(
        cause.reason == "NamespaceTerminating" for cause in error.causes
    )


def _set_status(owner: apps_v1.ReplicaSet, status: apps_v1.ReplicaSetStatus) -> apps_v1.ReplicaSet:
    return msgspec.structs.replace(owner, status=status)


REPLICA_SETS = ReplicaSetAdapter(apps.REPLICA_SETS, "ReplicaSet", lambda rs: rs, _set_status)
REPLICATION_CONTROLLERS = ReplicaSetAdapter(
    core.REPLICATION_CONTROLLERS,
    "ReplicationController",
    replication_controller.as_replica_set,
    replication_controller.with_status,
)


def _loop(context: ControllerContext, form: ReplicaSetAdapter[T]) -> Controller[Key]:
    logic = ReplicaSetReconciler(context, form)
    controller = Controller(form.kind.lower(), logic, workers=WORKERS)
    controller.watch(logic.sets, lambda rs: [key_of(rs)])
    owned = context.informers.index(core.PODS, owner_or_namespace)
    controller.watch(logic.pods, logic.keys_of_pod, size=partial(count_owned, logic.sets, owned))
    return controller


def build(context: ControllerContext) -> Controller[Key]:
    """Return the ReplicaSet controller."""
    return _loop(context, REPLICA_SETS)


def build_replication(context: ControllerContext) -> Controller[Key]:
    """Return the ReplicationController controller."""
    return _loop(context, REPLICATION_CONTROLLERS)
