"""Rolls out Deployments by creating and scaling ReplicaSets, like Kubernetes' pkg/controller/deployment."""

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from functools import partial

import msgspec

from edgekube.api.edge.pod_rollouts import UPDATE_ANNOTATION
from edgekube.api.errors import AlreadyExists, StatusError, is_not_admitted
from edgekube.api.helpers.selectors import is_empty
from edgekube.api.kinds import apps_v1 as apps
from edgekube.api.kinds import core_v1 as core
from edgekube.api.resource import Key, key_of
from edgekube.api.types import apps_v1, core_v1
from edgekube.client.control.index import Index, namespace_of
from edgekube.client.control.reconcile import Controller
from edgekube.client.control.writer import ObjectWriter
from edgekube.server.controllers.context import ControllerContext
from edgekube.server.controllers.controller_refs import (
    claim_objects,
    get_controller_of,
    is_controlled_by,
    owner_or_adopter_keys,
    owner_or_namespace,
)
from edgekube.server.controllers.deployment import staged
from edgekube.server.controllers.deployment.plan import UNSTAGED, Staging, find_new_replica_set, plan
from edgekube.server.controllers.deployment.replica_counts import REVISION
from edgekube.server.controllers.deployment.rollout import delays_recreation, is_recreate
from edgekube.server.controllers.deployment.status import PROGRESSING, Conditions
from edgekube.server.controllers.pod_creation import create_in_batches, reporting_refusal
from edgekube.server.controllers.pods import desired_replicas
from edgekube.server.controllers.rollouts.contents.keeper import Prepared
from edgekube.server.controllers.rollouts.outcome import Outcome, outcome_of
from edgekube.server.controllers.rollouts.reconciler import (
    REJECTION_RETRY_SECONDS,
    RolloutReconciler,
    earliest,
)
from edgekube.server.controllers.rollouts.workload import policy_name
from edgekube.server.controllers.template_hash import is_same_template

WORKERS = 4


class DeploymentReconciler:
    """Scales the ReplicaSets of each Deployment until all pods use its current template."""

    def __init__(self, context: ControllerContext) -> None:
        self.deployments = context.informers.of(apps.DEPLOYMENTS)
        self.sets = context.informers.of(apps.REPLICA_SETS)
        self.pods = context.informers.of(core.PODS)
        self.rollouts = RolloutReconciler(context, "Deployment")
        self._pod_writer = ObjectWriter(context.client, self.pods)
        self._writer = ObjectWriter(context.client, self.deployments)
        self._set_writer = ObjectWriter(context.client, self.sets)
        self._clock = context.clock
        self._times = context.recorded_times()
        self._events = context.events.recorder("deployment-controller")
        self._by_owner = Index(self.sets, owner_or_namespace)
        self._in_namespace = Index(self.deployments, namespace_of)
        self._pods_of = context.informers.index(core.PODS, owner_or_namespace)

    def keys_of_set(self, rs: apps_v1.ReplicaSet) -> Iterable[Key]:
        """Return the keys of the Deployments to reconcile when a ReplicaSet changes."""
        return owner_or_adopter_keys(
            rs, "Deployment", by_namespace=self._in_namespace, selector_of=lambda owner: owner.spec.selector
        )

    def keys_of_pod(self, pod: core_v1.Pod) -> Iterable[Key]:
        """Yield the key of a pod's Deployment if the Deployment must react to the pod's changes.

        The Recreate strategy waits for old pods to terminate. Staged rollouts and downloads wait for the
        conditions of pods.
        """
        reference = get_controller_of(pod)
        rs = self.sets.get(Key(pod.metadata.namespace, reference.name)) if reference else None
        for key in self.keys_of_set(rs) if rs else ():
            deployment = self.deployments.get(key)
            if deployment is not None and (
                is_recreate(deployment)
                or policy_name(deployment)
                or UPDATE_ANNOTATION in pod.metadata.annotations
            ):
                yield key

    def staged_size(self, key: Key) -> int:
        """Return the number of pods that a reconcile reads if the Deployment has a policy, or else 0."""
        deployment = self.deployments.get(key)
        return desired_replicas(deployment) if deployment is not None and policy_name(deployment) else 0

    async def reconcile(self, key: Key) -> float | None:
        """Advance one Deployment's rollout by one step and update its status."""
        deployment = self.deployments.get(key)
        if deployment is None:
            self.rollouts.forget(key)
            return None
        if is_empty(deployment.spec.selector):
            self._events.warning(
                deployment,
                "SelectingAll",
                "This deployment is selecting all pods. A non-empty selector is required.",
            )
            return None
        sets = await claim_objects(
            deployment,
            deployment.spec.selector,
            self._by_owner,
            owners=self._writer,
            objects=self._set_writer,
        )
        prepared = await self.rollouts.prepare(deployment, lambda: staged.history_of(sets, self._pods(sets)))
        if prepared.is_held and not sets:
            return prepared.requeue_after
        deployment = prepared.owner
        staging, rollout_delay = await self._advance_rollout(prepared, sets)
        planned = plan(
            deployment,
            sets,
            self._running_pod_counts(deployment, sets),
            self._clock(),
            parse=self._times.parse,
            staging=staging,
        )
        if planned.create is not None and not await self._create(deployment, planned.create):
            return None
        for old, new in planned.updates:
            await self._set_writer.update(new)
            self._record_scaling(deployment, new, desired_replicas(old))
        await self._write_status(deployment, planned.status, revision=planned.revision)
        for rs in planned.delete:
            await self._set_writer.delete(rs, propagation="Background")
        return earliest(planned.requeue_after, rollout_delay, prepared.requeue_after)

    async def _advance_rollout(
        self, prepared: Prepared[apps_v1.Deployment], sets: Sequence[apps_v1.ReplicaSet]
    ) -> tuple[Staging, float | None]:
        """Advance a staged rollout or a download, and return its constraints and its requeue delay."""
        deployment = prepared.owner
        if deployment.metadata.deletion_timestamp or not sets:
            return UNSTAGED, None
        new = find_new_replica_set(deployment, sets)
        is_outdated = any(desired_replicas(rs) for rs in sets if rs is not new)
        if not self.rollouts.concerns(deployment, is_outdated=is_outdated):
            return UNSTAGED, None
        workload = staged.describe(deployment, sets, pods=self._pods(sets))
        directions = await self.rollouts.reconcile(prepared.describe(workload))
        if directions.rollout is None:
            return Staging(is_held=bool(directions.held)), directions.requeue_after
        scaling = staged.plan_scaling(
            deployment,
            sets,
            pods=self._pods(sets),
            pods_before=workload.pods,
            directions=directions,
            now=self._clock(),
        )
        retry = await self._scale(
            deployment,
            scaling._replace(create=[prepared.pod(directions.pinned(pod)) for pod in scaling.create]),
        )
        # A paused Deployment gets no ReplicaSet for a new template, so its rollout describes an earlier one.
        is_current = find_new_replica_set(deployment, sets) is not None
        staging = Staging(
            sizes=scaling.sizes,
            awaits_revision=prepared.is_held,
            kept={rs.metadata.name for rs in sets if staged.revision_of(rs) in directions.revisions_in_use()},
            outcome=outcome_of(directions.rollout, deployment) if is_current else Outcome(is_unfinished=True),
        )
        return staging, earliest(directions.requeue_after, scaling.requeue_after, retry)

    async def _scale(self, deployment: apps_v1.Deployment, scaling: staged.Scaling) -> float | None:
        """Create and delete pods during a staged rollout. Return a retry delay if a pod is rejected."""

        async def create(pod: core_v1.Pod) -> None:
            await self._pod_writer.create(pod)

        for pod in scaling.delete:
            await self._pod_writer.delete(pod)
        try:
            await create_in_batches(scaling.create, create, owner=deployment, owners=self.deployments)
        except ExceptionGroup as group:
            error = group.exceptions[0]
            if not is_not_admitted(error):
                raise error from group
            self._events.warning(deployment, "FailedCreate", f"Error creating: {error}")
            return REJECTION_RETRY_SECONDS
        return None

    def _pods(self, sets: Sequence[apps_v1.ReplicaSet]) -> list[core_v1.Pod]:
        return [pod for rs in sets for pod in self._pods_of.of(rs.metadata.uid)]

    async def _write_status(
        self, deployment: apps_v1.Deployment, status: apps_v1.DeploymentStatus, *, revision: str
    ) -> None:
        """Write a Deployment's status together with its revision annotation.

        Both go through the status subresource, because a normal update of the annotation would increase the
        Deployment's generation.
        """
        meta = deployment.metadata
        if revision:
            meta = msgspec.structs.replace(meta, annotations={**meta.annotations, REVISION: revision})
        if status != deployment.status or meta.annotations != deployment.metadata.annotations:
            desired = msgspec.structs.replace(deployment, metadata=meta, status=status)
            await self._writer.update(desired, subresource="status")

    async def _create(self, owner: apps_v1.Deployment, rs: apps_v1.ReplicaSet) -> bool:
        """Create the ReplicaSet for a Deployment's current pod template.

        Return False if the name is already taken. The next reconcile resolves that collision.
        """
        try:
            async with reporting_refusal(partial(self._report_create_failure, owner, rs)):
                await self._set_writer.create(rs)
        except AlreadyExists:
            existing = await self._set_writer.get_live(key_of(rs))
            if existing is None or not (
                is_controlled_by(existing, owner)
                and is_same_template(existing.spec.template, rs.spec.template)
            ):
                count = (owner.status.collision_count or 0) + 1
                status = msgspec.structs.replace(owner.status, collision_count=count)
                await self._writer.update_status(owner, status)
            return False
        if desired_replicas(rs):
            self._record_scaling(owner, rs, 0)
        return True

    async def _report_create_failure(
        self, owner: apps_v1.Deployment, rs: apps_v1.ReplicaSet, error: StatusError
    ) -> None:
        reason = "ReplicaSetCreateError"
        message = f'Failed to create new replica set "{rs.metadata.name}": {error}'
        self._events.warning(owner, reason, message)
        conditions = Conditions(owner.status.conditions, self._clock())
        conditions.set(PROGRESSING, "False", reason, message)
        status = msgspec.structs.replace(owner.status, conditions=conditions.all())
        await self._writer.update_status(owner, status)

    def _record_scaling(self, owner: apps_v1.Deployment, rs: apps_v1.ReplicaSet, before: int) -> None:
        if desired_replicas(rs) != before:
            direction = "up" if desired_replicas(rs) > before else "down"
            message = (
                f"Scaled {direction} replica set {rs.metadata.name} from {before} to {desired_replicas(rs)}"
            )
            self._events.normal(owner, "ScalingReplicaSet", message)

    def _running_pod_counts(
        self, owner: apps_v1.Deployment, sets: Sequence[apps_v1.ReplicaSet]
    ) -> Mapping[str, int]:
        """Count the unterminated pods of each ReplicaSet, keyed by the ReplicaSet's UID.

        Only the Recreate strategy needs these counts.
        """
        if not is_recreate(owner):
            return {}
        counts: Counter[str] = Counter()
        for rs in sets:
            uid = rs.metadata.uid
            counts[uid] = sum(delays_recreation(pod) for pod in self._pods_of.of(uid))
        return counts


def build(context: ControllerContext) -> Controller[Key]:
    """Create the Deployment controller."""
    reconciler = DeploymentReconciler(context)
    controller = Controller("deployment", reconciler, workers=WORKERS)
    controller.watch(reconciler.deployments, lambda d: [key_of(d)])
    controller.watch(reconciler.sets, reconciler.keys_of_set)
    controller.watch(reconciler.pods, reconciler.keys_of_pod, size=reconciler.staged_size)
    reconciler.rollouts.watch(controller)
    return controller
