"""Deployment controller (pkg/controller/deployment)."""

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from functools import partial

import msgspec

from edgekube.api.errors import AlreadyExists, StatusError
from edgekube.api.helpers.pod_phases import TERMINAL_PHASES
from edgekube.api.helpers.selectors import is_empty
from edgekube.api.kinds import apps_v1 as apps
from edgekube.api.kinds import core_v1 as core
from edgekube.api.resource import Key, key_of
from edgekube.api.types import apps_v1, core_v1
from edgekube.control.index import Index, namespace_of
from edgekube.control.reconcile import Controller
from edgekube.control.writer import ObjectWriter
from edgekube.controllers.context import ControllerContext
from edgekube.controllers.controller_refs import (
    claim_objects,
    get_controller_of,
    owner_or_adopter_keys,
    owner_or_namespace,
)
from edgekube.controllers.deployment.plan import plan
from edgekube.controllers.deployment.replica_counts import REVISION
from edgekube.controllers.deployment.rollout import is_recreate
from edgekube.controllers.deployment.status import PROGRESSING, Conditions
from edgekube.controllers.pod_creation import reporting_refusal
from edgekube.controllers.pods import desired_replicas
from edgekube.controllers.template_hash import is_same_template

WORKERS = 4


class DeploymentReconciler:
    """Rolls the ReplicaSets of each Deployment out to its current template."""

    def __init__(self, context: ControllerContext) -> None:
        self.deployments = context.informers.of(apps.DEPLOYMENTS)
        self.sets = context.informers.of(apps.REPLICA_SETS)
        self.pods = context.informers.of(core.PODS)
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
        """Return the key of the Deployment with strategy Recreate that waits for this pod to terminate."""
        reference = get_controller_of(pod)
        rs = self.sets.get(Key(pod.metadata.namespace, reference.name)) if reference else None
        for key in self.keys_of_set(rs) if rs else ():
            deployment = self.deployments.get(key)
            if deployment is not None and is_recreate(deployment):
                yield key

    async def reconcile(self, key: Key) -> float | None:
        """Take one Deployment a step towards its spec."""
        found = self.deployments.get(key)
        if found is None:
            return None
        if is_empty(found.spec.selector):
            self._events.warning(
                found,
                "SelectingAll",
                "This deployment is selecting all pods. A non-empty selector is required.",
            )
            return None
        sets = await claim_objects(
            found, found.spec.selector, self._candidates(found), owners=self._writer, objects=self._set_writer
        )
        decided = plan(found, sets, self._running(found, sets), self._clock(), parse=self._times.parse)
        if decided.create is not None and not await self._create(found, decided.create):
            return None
        for old, new in decided.updates:
            await self._set_writer.update(new)
            self._record_scaling(found, new, desired_replicas(old))
        await self._write_status(found, decided.status, revision=decided.revision)
        for rs in decided.delete:
            await self._set_writer.delete(rs, propagation="Background")
        return decided.requeue_after

    async def _write_status(
        self, found: apps_v1.Deployment, status: apps_v1.DeploymentStatus, *, revision: str
    ) -> None:
        """Write the status, and with it the revision: any other write of an annotation is a new generation."""
        meta = found.metadata
        if revision:
            meta = msgspec.structs.replace(meta, annotations={**meta.annotations, REVISION: revision})
        if status != found.status or meta.annotations != found.metadata.annotations:
            desired = msgspec.structs.replace(found, metadata=meta, status=status)
            await self._writer.update(desired, subresource="status")

    async def _create(self, owner: apps_v1.Deployment, rs: apps_v1.ReplicaSet) -> bool:
        """Create the new ReplicaSet; return False on a name collision, which the next reconcile resolves."""
        try:
            async with reporting_refusal(partial(self._refused, owner, rs)):
                await self._set_writer.create(rs)
        except AlreadyExists:
            there = await self._set_writer.get_live(key_of(rs))
            reference = get_controller_of(there) if there else None
            ours = reference is not None and reference.uid == owner.metadata.uid
            if there is None or not (ours and is_same_template(there.spec.template, rs.spec.template)):
                count = (owner.status.collision_count or 0) + 1
                status = msgspec.structs.replace(owner.status, collision_count=count)
                await self._writer.update(msgspec.structs.replace(owner, status=status), subresource="status")
            return False
        if desired_replicas(rs):
            self._record_scaling(owner, rs, 0)
        return True

    async def _refused(self, owner: apps_v1.Deployment, rs: apps_v1.ReplicaSet, error: StatusError) -> None:
        reason = "ReplicaSetCreateError"
        message = f'Failed to create new replica set "{rs.metadata.name}": {error}'
        self._events.warning(owner, reason, message)
        conditions = Conditions(owner.status.conditions, self._clock())
        conditions.set(PROGRESSING, "False", reason, message)
        status = msgspec.structs.replace(owner.status, conditions=conditions.all())
        if status != owner.status:
            await self._writer.update(msgspec.structs.replace(owner, status=status), subresource="status")

    def _record_scaling(self, owner: apps_v1.Deployment, rs: apps_v1.ReplicaSet, before: int) -> None:
        if desired_replicas(rs) != before:
            way = "up" if desired_replicas(rs) > before else "down"
            message = f"Scaled {way} replica set {rs.metadata.name} from {before} to {desired_replicas(rs)}"
            self._events.normal(owner, "ScalingReplicaSet", message)

    def _candidates(self, owner: apps_v1.Deployment) -> Sequence[apps_v1.ReplicaSet]:
        return (*self._by_owner.of(owner.metadata.uid), *self._by_owner.of(owner.metadata.namespace))

    def _running(self, owner: apps_v1.Deployment, sets: Sequence[apps_v1.ReplicaSet]) -> Mapping[str, int]:
        if not is_recreate(owner):
            return {}
        counts: Counter[str] = Counter()
        for rs in sets:
            uid = rs.metadata.uid
            counts[uid] = sum(pod.status.phase not in TERMINAL_PHASES for pod in self._pods_of.of(uid))
        return counts


def build(context: ControllerContext) -> Controller[Key]:
    """Return the controller."""
    logic = DeploymentReconciler(context)
    controller = Controller("deployment", logic, workers=WORKERS)
    controller.watch(logic.deployments, lambda d: [key_of(d)])
    controller.watch(logic.sets, logic.keys_of_set)
    controller.watch(logic.pods, logic.keys_of_pod)
    return controller
