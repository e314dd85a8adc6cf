"""Manages the pods and claims of StatefulSets, like Kubernetes' pkg/controller/statefulset."""

from collections.abc import Coroutine, Iterable, Sequence
from typing import Any

import msgspec

from edgekube.api.errors import AlreadyExists, Conflict, StatusError
from edgekube.api.helpers.pod_phases import TERMINAL_PHASES, is_refused
from edgekube.api.helpers.selectors import is_empty, matches
from edgekube.api.kinds import apps_v1 as apps
from edgekube.api.kinds import core_v1 as core
from edgekube.api.resource import Key, key_of
from edgekube.api.types import apps_v1, core_v1
from edgekube.client.control.reconcile import Controller
from edgekube.client.control.writer import ObjectWriter
from edgekube.server.controllers.context import ControllerContext
from edgekube.server.controllers.controller_refs import references_patch
from edgekube.server.controllers.controller_revisions import (
    RevisionHistory,
    revision_template,
)
from edgekube.server.controllers.failed_pods import MAX_DELAY_SECONDS, ReplacementBackoff
from edgekube.server.controllers.pod_creation import PodControl, create_in_batches, reporting_refusal
from edgekube.server.controllers.pods import desired_replicas
from edgekube.server.controllers.revisioned_workloads import Advanced, Postponed, RevisionedWorkloads
from edgekube.server.controllers.rollouts.outcome import outcome_of
from edgekube.server.controllers.rollouts.reconciler import Directions, earliest
from edgekube.server.controllers.statefulset.plan import ObservedStatefulSet, Plan, plan, revision_of, status
from edgekube.server.controllers.statefulset.pods import (
    claim_owners,
    claims_for_ordinal,
    new_pod,
    ordinal_of,
    pods_by_ordinal,
    start_ordinal,
)
from edgekube.server.controllers.statefulset.rollout import describe, staged_pod, updated_ordinals

WORKERS = 2


class StatefulSetReconciler:
    """Maintains the pods of each StatefulSet, with stable names and PersistentVolumeClaims."""

    def __init__(self, context: ControllerContext) -> None:
        self.sets = context.informers.of(apps.STATEFUL_SETS)
        self.pods = PodControl(context, self.sets)
        self.claims = context.informers.of(core.PERSISTENT_VOLUME_CLAIMS)
        self.workloads = RevisionedWorkloads(context, self.sets, pods=self.pods)
        self._writer = ObjectWriter(context.client, self.sets)
        self._claim_writer = ObjectWriter(context.client, self.claims)
        self._backoff = ReplacementBackoff(
            context.tick, lambda pod: pod.metadata.name, limit=MAX_DELAY_SECONDS
        )
        self._clock = context.clock
        self._times = context.recorded_times()
        self._events = context.events.recorder("statefulset-controller")

    def keys_of_claim(self, claim: core_v1.PersistentVolumeClaim) -> Iterable[Key]:
        """Return the keys of the StatefulSets that may be waiting for a PVC or must recreate it."""
        candidates = self.pods.owners_by_namespace.of(claim.metadata.namespace)
        return [
            key_of(stateful_set)
            for stateful_set in candidates
            if stateful_set.spec.volume_claim_templates
            and matches(stateful_set.spec.selector, claim.metadata.labels)
        ]

    async def reconcile(self, key: Key) -> float | None:
        """Create or delete one StatefulSet's next pods, and update its claims, status and revisions."""
        owner = self.sets.get(key)
        if owner is None or is_empty(owner.spec.selector):
            self.workloads.rollouts.forget(key)
            return None
        # Only pods named <set>-<ordinal> can be adopted.
        pods = await self.pods.claim(
            owner, owner.spec.selector, may_adopt=lambda pod: ordinal_of(owner, pod) >= 0
        )
        advanced = await self.workloads.advance(owner, pods, describe=describe)
        if isinstance(advanced, Postponed):
            return advanced.requeue_after
        owner = advanced.prepared.owner
        pods = advanced.pods
        observed = self._observe(owner, pods, advanced.history, directions=advanced.directions)
        planned = plan(observed)
        if advanced.directions.stranded_claims:
            may_create = advanced.directions.may_create
            planned.create = [each for each in planned.create if may_create(_build_pod(advanced, each))]
        await self._sync_claim_owners(owner, pods)
        due, backoff_delay = self._backoff.take_due(owner, list(filter(is_refused, planned.delete)))
        planned.delete = [*due, *(pod for pod in planned.delete if not is_refused(pod))]
        for pod in planned.delete:
            await self._delete(owner, pod)
        async with reporting_refusal(
            lambda _error: self._writer.update_status(owner, status(observed, advanced.collisions))
        ):
            await self._create(advanced, planned)
        if not planned.has_changes:
            await self._writer.update_status(owner, status(observed, advanced.collisions))
            await self.workloads.truncate(advanced, _revisions_in_use(observed))
        return earliest(planned.requeue_after, backoff_delay, advanced.requeue_after)

    def _observe(
        self,
        owner: apps_v1.StatefulSet,
        pods: Sequence[core_v1.Pod],
        history: RevisionHistory,
        *,
        directions: Directions,
    ) -> ObservedStatefulSet:
        update = history.current.metadata.name
        running = owner.status.current_revision if owner.status else ""
        current = running if any(r.metadata.name == running for r in history.old) else update
        return ObservedStatefulSet(
            owner=owner,
            pods=pods,
            current_revision=current,
            update_revision=update,
            now=self._clock(),
            parse=self._times.parse,
            held=directions.held,
            offline_nodes=directions.offline_nodes,
            outcome=outcome_of(directions.rollout, owner),
            is_staged=directions.rollout is not None,
            replaced=directions.rollout.status.replacements if directions.rollout else (),
        )

    async def _create(self, advanced: Advanced[apps_v1.StatefulSet], planned: Plan) -> None:
        owner = advanced.prepared.owner

        def create(request: tuple[int, str]) -> Coroutine[Any, Any, None]:
            return self._create_one(owner, request[0], advanced.with_contents(_build_pod(advanced, request)))

        try:
            await create_in_batches(planned.create, create, owner=owner, owners=self.sets)
        except ExceptionGroup as group:
            raise group.exceptions[0] from group

    async def _create_one(self, owner: apps_v1.StatefulSet, ordinal: int, pod: core_v1.Pod) -> None:
        name = f"Pod {pod.metadata.name} in StatefulSet {owner.metadata.name}"
        try:
            for claim in claims_for_ordinal(owner, ordinal):
                await self._ensure_claim(owner, claim, pod)
            await self.pods.writer.create(pod)
        except AlreadyExists:
            # Either the cache is stale, or a pod with a different owner has this name.
            await self.pods.writer.get_live(key_of(pod))
            raise
        except StatusError as error:
            self._events.warning(
                owner, "FailedCreate", f"create {name} failed error: {error}", cause=error.problem_reason
            )
            raise
        self._events.normal(owner, "SuccessfulCreate", f"create {name} successful")

    async def _ensure_claim(
        self, owner: apps_v1.StatefulSet, claim: core_v1.PersistentVolumeClaim, pod: core_v1.Pod
    ) -> None:
        """Create a StatefulSet pod's PersistentVolumeClaim unless it exists.

        Raise `Conflict` if the existing claim is being deleted.
        """
        if (existing := self.claims.get(key_of(claim))) is not None:
            _check_not_deleted(existing)
            return
        owners = claim_owners(owner, claim, None, condemned=False)
        meta = msgspec.structs.replace(claim.metadata, owner_references=owners)
        try:
            await self._claim_writer.create(msgspec.structs.replace(claim, metadata=meta))
        except AlreadyExists:
            if (existing := await self._claim_writer.get_live(key_of(claim))) is not None:
                _check_not_deleted(existing)
            return
        self._events.normal(
            owner,
            "SuccessfulCreate",
            (
                f"create Claim {claim.metadata.name} Pod {pod.metadata.name} in StatefulSet "
                f"{owner.metadata.name} success"
            ),
        )

    async def _sync_claim_owners(self, owner: apps_v1.StatefulSet, pods: Sequence[core_v1.Pod]) -> None:
        """Set the owner references of a StatefulSet's PersistentVolumeClaims.

        They follow the StatefulSet's `persistentVolumeClaimRetentionPolicy`.
        """
        replicas = range(start_ordinal(owner), start_ordinal(owner) + desired_replicas(owner))
        for ordinal, pod in pods_by_ordinal(owner, pods).items():
            for claim in claims_for_ordinal(owner, ordinal):
                existing = self.claims.get(key_of(claim))
                if existing is None and pod.status.phase == "Pending" and ordinal in replicas:
                    # The claim was deleted after the pod was created. Recreate it, or the pod would wait
                    # forever.
                    await self._ensure_claim(owner, claim, pod)
                if existing is None or existing.metadata.deletion_timestamp:
                    continue
                owners = claim_owners(owner, existing, pod, condemned=ordinal not in replicas)
                if set(owners) != set(existing.metadata.owner_references):
                    await self._claim_writer.patch(key_of(existing), references_patch(existing, owners))

    async def _delete(self, owner: apps_v1.StatefulSet, pod: core_v1.Pod) -> None:
        if pod.status.phase in TERMINAL_PHASES:
            full_name = f"{owner.metadata.namespace}/{owner.metadata.name}"
            text = f"StatefulSet {full_name} is recreating {pod.status.phase.lower()} Pod {pod.metadata.name}"
            self._events.warning(owner, "RecreatingFailedPod", text)
        if await self.pods.writer.delete(pod):
            name = f"Pod {pod.metadata.name} in StatefulSet {owner.metadata.name}"
            self._events.normal(owner, "SuccessfulDelete", f"delete {name} successful")


def _check_not_deleted(claim: core_v1.PersistentVolumeClaim) -> None:
    if claim.metadata.deletion_timestamp:
        raise Conflict(f"persistentvolumeclaim {claim.metadata.name} is being deleted")


def _build_pod(advanced: Advanced[apps_v1.StatefulSet], request: tuple[int, str]) -> core_v1.Pod:
    """Build the pod for an entry of `Plan.create`."""
    ordinal, name = request
    owner = advanced.prepared.owner
    if advanced.directions.rollout and ordinal in updated_ordinals(owner):
        return staged_pod(owner, ordinal, templates=advanced.templates, directions=advanced.directions)
    revisions = {each.metadata.name: each for each in (advanced.history.current, *advanced.history.old)}
    return new_pod(owner, ordinal, name, revision_template(revisions[name]))


def _revisions_in_use(observed: ObservedStatefulSet) -> set[str]:
    """Return the names of the ControllerRevisions that a StatefulSet or its pods still use."""
    return {revision_of(pod) for pod in observed.pods} | {observed.current_revision, observed.update_revision}


def build(context: ControllerContext) -> Controller[Key]:
    """Create the StatefulSet controller."""
    reconciler = StatefulSetReconciler(context)
    controller = Controller("statefulset", reconciler, workers=WORKERS)
    reconciler.pods.watch(controller, lambda owner: owner.spec.selector)
    controller.watch(reconciler.claims, reconciler.keys_of_claim)
    reconciler.workloads.watch(controller)
    return controller
