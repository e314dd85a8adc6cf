"""Keeps the desired number of pods running for ReplicaSets and ReplicationControllers.

It follows Kubernetes' pkg/controller/replicaset. A ReplicationController is a ReplicaSet whose selector is a
plain map, so `ReplicaSetAdapter` converts it (replication/conversion.go) and the same code handles both.
"""

from collections.abc import Callable, Iterable
from dataclasses import dataclass, replace
from typing import Generic, TypeVar

import msgspec

from edgekube.api.edge.staged_rollouts import rollout_name
from edgekube.api.errors import StatusError, is_namespace_terminating
from edgekube.api.helpers.selectors import is_empty
from edgekube.api.kinds import apps_v1 as apps
from edgekube.api.kinds import core_v1 as core
from edgekube.api.kinds.edgekube_rollouts_v1 import STAGED_ROLLOUTS, StagedRollout
from edgekube.api.resource import Key, Object, Resource, key_of
from edgekube.api.types import apps_v1, core_v1, meta_v1
from edgekube.client.control.index import Index
from edgekube.client.control.reconcile import Controller
from edgekube.client.control.writer import ObjectWriter
from edgekube.lib.tasks import TaskGroup
from edgekube.server.controllers.context import ControllerContext
from edgekube.server.controllers.controller_refs import get_controller_of, is_controlled_by, owner_keys
from edgekube.server.controllers.pod_creation import PodControl, create_in_batches
from edgekube.server.controllers.replicaset.plan import (
    Plan,
    new_pod,
    plan,
    with_replica_failure,
    without_replica_failure,
)
from edgekube.server.controllers.rollouts.outcome import outcome_of
from edgekube.server.controllers.rollouts.workload import policy_name
from edgekube.server.controllers.template_hash import is_same_template

WORKERS = 4


T = TypeVar("T", bound=Object)


@dataclass(frozen=True, slots=True)
class ReplicaSetAdapter(Generic[T]):
    """Lets the ReplicaSet controller manage a similar kind, such as ReplicationController.

    It converts the objects to ReplicaSets, and converts the resulting status back.
    """

    resource: Resource[T]
    as_replica_set: Callable[[T], apps_v1.ReplicaSet]
    status: Callable[[T, apps_v1.ReplicaSetStatus], T]
    """Returns a copy of the object with the given status."""


class ReplicaSetReconciler(Generic[T]):
    """Creates and deletes pods until each ReplicaSet has `spec.replicas` of them."""

    def __init__(self, context: ControllerContext, adapter: ReplicaSetAdapter[T]) -> None:
        self.sets = context.informers.of(adapter.resource)
        self.pods = PodControl(context, self.sets)
        self.deployments = context.informers.subset(apps.DEPLOYMENTS, _has_policy)
        self.rollouts = context.informers.of(STAGED_ROLLOUTS)
        self._adapter = adapter
        self._set_writer = ObjectWriter(context.client, self.sets)
        self._clock = context.clock
        self._times = context.recorded_times()
        self._events = context.events.recorder(f"{adapter.resource.kind.lower()}-controller")
        self._sets_by_owner = Index(self.sets, lambda rs: [ref.uid for ref in [get_controller_of(rs)] if ref])

    async def reconcile(self, key: Key) -> float | None:
        """Create or delete one ReplicaSet's pods, and update its status."""
        stored = self.sets.get(key)
        if stored is None or is_empty((replica_set := self._adapter.as_replica_set(stored)).spec.selector):
            return None
        pods = await self.pods.claim(replica_set, replica_set.spec.selector)
        planned = plan(
            replica_set, pods, self._related_pods(replica_set), self._clock(), parse=self._times.parse
        )
        if deployment := self._staged_owner(replica_set):
            status = self._staged_status(replica_set, planned.status, owner=deployment)
            planned = replace(planned, create=0, delete=(), status=status)
        try:
            await self._apply_plan(replica_set, planned)
        except ExceptionGroup as group:
            error = group.exceptions[0]
            if isinstance(error, StatusError):
                await self._report_failure(stored, planned, error)
            raise error from group
        # Creating or deleting pods triggers another reconcile, which writes the updated counts.
        if not (planned.create or planned.delete):
            await self._write_status(stored, without_replica_failure(planned.status))
        return planned.requeue_after

    def keys_of_deployment(self, deployment: apps_v1.Deployment) -> Iterable[Key]:
        """Return the keys of a Deployment's ReplicaSets."""
        return [key_of(replica_set) for replica_set in self._sets_by_owner.of(deployment.metadata.uid)]

    def keys_of_rollout(self, rollout: StagedRollout) -> Iterable[Key]:
        """Return the keys of the ReplicaSets of a rollout's Deployment."""
        reference = get_controller_of(rollout)
        return [key_of(each) for each in self._sets_by_owner.of(reference.uid)] if reference else ()

    def _staged_owner(self, replica_set: apps_v1.ReplicaSet) -> apps_v1.Deployment | None:
        """Return the Deployment that manages a ReplicaSet's pods in a staged rollout, if there is one."""
        owners = filter(None, map(self.deployments.get, owner_keys(replica_set, "Deployment")))
        return next((owner for owner in owners if is_controlled_by(replica_set, owner)), None)

    def _staged_status(
        self, replica_set: apps_v1.ReplicaSet, status: apps_v1.ReplicaSetStatus, *, owner: apps_v1.Deployment
    ) -> apps_v1.ReplicaSetStatus:
        """Omit the `observedGeneration` of a Deployment's new ReplicaSet until its rollout is complete.

        Helm 3 ignores the Deployment's counts. Apart from this field, it only compares the new ReplicaSet's
        ready pods with a number that can be 0.
        """
        rollout = self.rollouts.get(
            Key(owner.metadata.namespace, rollout_name(owner.kind, owner.metadata.name))
        )
        is_awaited = outcome_of(rollout, owner).is_unfinished and is_same_template(
            replica_set.spec.template, owner.spec.template
        )
        return msgspec.structs.replace(status, observed_generation=None) if is_awaited else status

    def _related_pods(self, owner: apps_v1.ReplicaSet) -> Iterable[core_v1.Pod]:
        """Return the pods of all ReplicaSets that have the same controller as this one."""
        reference = get_controller_of(owner)
        siblings = self._sets_by_owner.of(reference.uid) if reference else (owner,)
        return (pod for sibling in siblings for pod in self.pods.by_owner.of(sibling.metadata.uid))

    async def _apply_plan(self, owner: apps_v1.ReplicaSet, planned: Plan) -> None:
        await create_in_batches(
            range(planned.create),
            lambda _: self.pods.create(owner, new_pod(owner)),
            owner=owner,
            owners=self.sets,
        )
        async with TaskGroup() as group:
            for pod in planned.delete:
                group.create_task(self.pods.delete(owner, pod))

    async def _report_failure(self, owner: T, planned: Plan, error: StatusError) -> None:
        reason, action = ("FailedCreate", "creating") if planned.create else ("FailedDelete", "deleting")
        message = str(error)
        if is_namespace_terminating(error):
            return
        self._events.warning(
            self._adapter.as_replica_set(owner),
            reason,
            f"Error {action}: {message}",
            cause=error.problem_reason,
        )
        await self._write_status(
            owner, with_replica_failure(planned.status, reason=reason, message=message, now=self._clock())
        )

    async def _write_status(self, owner: T, status: apps_v1.ReplicaSetStatus) -> None:
        if status != self._adapter.as_replica_set(owner).status:
            await self._set_writer.update(self._adapter.status(owner, status), subresource="status")


def _has_policy(deployment: apps_v1.Deployment) -> bool:
    return bool(policy_name(deployment))


def as_replica_set(owner: core_v1.ReplicationController) -> apps_v1.ReplicaSet:
    """Convert a ReplicationController to the equivalent ReplicaSet."""
    spec = owner.spec
    status = None
    if owner.status is not None:
        status = msgspec.convert(owner.status, apps_v1.ReplicaSetStatus, from_attributes=True)
    return apps_v1.ReplicaSet(
        api_version=owner.api_version,
        kind=owner.kind,
        metadata=owner.metadata,
        spec=apps_v1.ReplicaSetSpec(
            selector=meta_v1.LabelSelector(match_labels=spec.selector),
            replicas=spec.replicas,
            min_ready_seconds=spec.min_ready_seconds,
            template=spec.template,
        ),
        status=status,
    )


def with_status(
    owner: core_v1.ReplicationController, status: apps_v1.ReplicaSetStatus
) -> core_v1.ReplicationController:
    """Return a copy of a ReplicationController with its status converted from a ReplicaSet status."""
    converted = msgspec.convert(status, core_v1.ReplicationControllerStatus, from_attributes=True)
    return msgspec.structs.replace(owner, status=converted)


def _set_status(owner: apps_v1.ReplicaSet, status: apps_v1.ReplicaSetStatus) -> apps_v1.ReplicaSet:
    return msgspec.structs.replace(owner, status=status)


REPLICA_SETS = ReplicaSetAdapter(apps.REPLICA_SETS, lambda rs: rs, _set_status)
REPLICATION_CONTROLLERS = ReplicaSetAdapter(core.REPLICATION_CONTROLLERS, as_replica_set, with_status)


def _build_controller(context: ControllerContext, adapter: ReplicaSetAdapter[T]) -> Controller[Key]:
    reconciler = ReplicaSetReconciler(context, adapter)
    controller = Controller(adapter.resource.kind.lower(), reconciler, workers=WORKERS)
    reconciler.pods.watch(controller, lambda owner: adapter.as_replica_set(owner).spec.selector)
    controller.watch(reconciler.deployments, reconciler.keys_of_deployment)
    controller.watch(reconciler.rollouts, reconciler.keys_of_rollout)
    return controller


def build(context: ControllerContext) -> Controller[Key]:
    """Create the ReplicaSet controller."""
    return _build_controller(context, REPLICA_SETS)


def build_replication(context: ControllerContext) -> Controller[Key]:
    """Create the controller for ReplicationControllers."""
    return _build_controller(context, REPLICATION_CONTROLLERS)
