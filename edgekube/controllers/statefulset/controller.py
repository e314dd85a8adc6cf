"""StatefulSet controller (pkg/controller/statefulset)."""

from collections.abc import Coroutine, Iterable, Sequence
from functools import partial
from typing import Any

import msgspec

from edgekube.api.errors import AlreadyExists, Conflict, StatusError
from edgekube.api.helpers.pod_phases import TERMINAL_PHASES
from edgekube.api.helpers.selectors import is_empty, matches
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
    count_owned,
    is_outside_replica_sets,
    owner_keys,
    owner_or_adopter_keys,
    owner_or_namespace,
    references_patch,
)
from edgekube.controllers.controller_revisions import ControllerRevisions, RevisionHistory, revision_template
from edgekube.controllers.pod_creation import create_in_batches, reporting_refusal
from edgekube.controllers.pods import desired_replicas
from edgekube.controllers.statefulset.plan import ObservedStatefulSet, Plan, plan, revision_of, status
from edgekube.controllers.statefulset.pods import (
    claim_owners,
    claims_for_ordinal,
    new_pod,
    ordinal_of,
    pods_by_ordinal,
    start_ordinal,
)

KIND = "StatefulSet"
WORKERS = 2


class StatefulSetReconciler:
    """Keeps the pods of each StatefulSet, with stable names and claims."""

    def __init__(self, context: ControllerContext) -> None:
        self.sets = context.informers.of(apps.STATEFUL_SETS)
        self.pods = context.informers.of(core.PODS)
        self.claims = context.informers.of(core.PERSISTENT_VOLUME_CLAIMS)
        self.revisions = ControllerRevisions(context)
        self._writer = ObjectWriter(context.client, self.sets)
        self._pod_writer = ObjectWriter(context.client, self.pods)
        self._claim_writer = ObjectWriter(context.client, self.claims)
        self._clock = context.clock
        self._times = context.recorded_times()
        self._events = context.events.recorder("statefulset-controller")
        self._by_owner = context.informers.index(core.PODS, owner_or_namespace)
        self._in_namespace = Index(self.sets, namespace_of)

    def keys_of_pod(self, pod: core_v1.Pod) -> Iterable[Key]:
        """Return the keys of the StatefulSets to reconcile when a pod changes."""
        return owner_or_adopter_keys(
            pod, KIND, by_namespace=self._in_namespace, selector_of=lambda owner: owner.spec.selector
        )

    def keys_of_claim(self, claim: core_v1.PersistentVolumeClaim) -> Iterable[Key]:
        """Return the keys of the StatefulSets that may wait for the claim to go, or have to make it anew."""
        namesakes = self._in_namespace.of(claim.metadata.namespace)
        return [
            key_of(found)
            for found in namesakes
            if found.spec.volume_claim_templates and matches(found.spec.selector, claim.metadata.labels)
        ]

    async def reconcile(self, key: Key) -> float | None:
        """Take one StatefulSet a step towards its spec."""
        owner = self.sets.get(key)
        if owner is None or is_empty(owner.spec.selector):
            return None
        pods = await claim_objects(
            owner, owner.spec.selector, self._candidates(owner), owners=self._writer, objects=self._pod_writer
        )
        if owner.metadata.deletion_timestamp:
            return None
        old = owner.status or apps_v1.StatefulSetStatus(replicas=0)
        history, collisions = await self.revisions.sync(owner, old.collision_count or 0, self._writer)
        facts = self._facts(owner, pods, history)
        decided = plan(facts)
        await self._own_claims(owner, pods)
        for pod in decided.delete:
            await self._delete(owner, pod)
        async with reporting_refusal(lambda _error: self._write(owner, status(facts, collisions))):
            await self._create(owner, decided, history)
        if not decided.has_changes:
            await self._write(owner, status(facts, collisions))
            await self.revisions.truncate(owner, history, _live(facts))
        return decided.requeue_after

    def _candidates(self, owner: apps_v1.StatefulSet) -> Sequence[core_v1.Pod]:
        orphans = self._by_owner.of(owner.metadata.namespace)
        # Only pods named <set>-<ordinal> can be adopted.
        named = (pod for pod in orphans if ordinal_of(owner, pod) >= 0)
        return (*self._by_owner.of(owner.metadata.uid), *named)

    def _facts(
        self, owner: apps_v1.StatefulSet, pods: Sequence[core_v1.Pod], history: RevisionHistory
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
        )

    async def _create(self, owner: apps_v1.StatefulSet, decided: Plan, history: RevisionHistory) -> None:
        revisions = {r.metadata.name: r for r in (history.current, *history.old)}

        def create(wanted: tuple[int, str]) -> Coroutine[Any, Any, None]:
            ordinal, revision = wanted
            template = revision_template(revisions[revision])
            return self._create_one(owner, ordinal, new_pod(owner, ordinal, revision, template))

        try:
            await create_in_batches(decided.create, create, owner=owner, owners=self.sets)
        except ExceptionGroup as group:
            raise group.exceptions[0] from group

    async def _create_one(self, owner: apps_v1.StatefulSet, ordinal: int, pod: core_v1.Pod) -> None:
        name = f"Pod {pod.metadata.name} in StatefulSet {owner.metadata.name}"
        try:
            for claim in claims_for_ordinal(owner, ordinal):
                await self._claim(owner, claim, pod)
            await self._pod_writer.create(pod)
        except AlreadyExists:
            # The cache is stale, or another owner's pod has the name.
            await self._pod_writer.get_live(key_of(pod))
            raise
        except StatusError as error:
            self._events.warning(owner, "FailedCreate", f"create {name} failed error: {error}")
            raise
        self._events.normal(owner, "SuccessfulCreate", f"create {name} successful")

    async def _claim(
        self, owner: apps_v1.StatefulSet, claim: core_v1.PersistentVolumeClaim, pod: core_v1.Pod
    ) -> None:
        """Create a claim unless it exists; raises Conflict while one of its name is being deleted."""
        if (found := self.claims.get(key_of(claim))) is not None:
            _check_staying(found)
            return
        owners = claim_owners(owner, claim, None, condemned=False)
        meta = msgspec.structs.replace(claim.metadata, owner_references=owners)
        try:
            await self._claim_writer.create(msgspec.structs.replace(claim, metadata=meta))
        except AlreadyExists:
            if (found := await self._claim_writer.get_live(key_of(claim))) is not None:
                _check_staying(found)
            return
        self._events.normal(
            owner,
            "SuccessfulCreate",
            f"create Claim {claim.metadata.name} Pod {pod.metadata.name} in StatefulSet {owner.metadata.name} success",
        )

    async def _own_claims(self, owner: apps_v1.StatefulSet, pods: Sequence[core_v1.Pod]) -> None:
        """Set the claims' owner references by persistentVolumeClaimRetentionPolicy."""
        replicas = range(start_ordinal(owner), start_ordinal(owner) + desired_replicas(owner))
        for ordinal, pod in pods_by_ordinal(owner, pods).items():
            for claim in claims_for_ordinal(owner, ordinal):
                found = self.claims.get(key_of(claim))
                if found is None and pod.status.phase == "Pending" and ordinal in replicas:
                    # It was deleted after the pod had been made, which would wait for it for ever.
                    await self._claim(owner, claim, pod)
                if found is None or found.metadata.deletion_timestamp:
                    continue
                owners = claim_owners(owner, found, pod, condemned=ordinal not in replicas)
                if {ref.uid for ref in owners} != {ref.uid for ref in found.metadata.owner_references}:
                    await self._claim_writer.patch(key_of(found), references_patch(found, owners))

    async def _delete(self, owner: apps_v1.StatefulSet, pod: core_v1.Pod) -> None:
        if pod.status.phase in TERMINAL_PHASES:
            which = f"{owner.metadata.namespace}/{owner.metadata.name}"
            text = f"StatefulSet {which} is recreating {pod.status.phase.lower()} Pod {pod.metadata.name}"
            self._events.warning(owner, "RecreatingFailedPod", text)
        if await self._pod_writer.delete(pod):
            name = f"Pod {pod.metadata.name} in StatefulSet {owner.metadata.name}"
            self._events.normal(owner, "SuccessfulDelete", f"delete {name} successful")

    async def _write(self, owner: apps_v1.StatefulSet, desired: apps_v1.StatefulSetStatus) -> None:
        if desired != owner.status:
            await self._writer.update(msgspec.structs.replace(owner, status=desired), subresource="status")


def _check_staying(claim: core_v1.PersistentVolumeClaim) -> None:
    if claim.metadata.deletion_timestamp:
        raise Conflict(f"persistentvolumeclaim {claim.metadata.name} is being deleted")


def _live(facts: ObservedStatefulSet) -> set[str]:
    """Return the names of the revisions in use."""
    return {revision_of(pod) for pod in facts.pods} | {facts.current_revision, facts.update_revision}


def build(context: ControllerContext) -> Controller[Key]:
    """Return the controller."""
    logic = StatefulSetReconciler(context)
    controller = Controller("statefulset", logic, workers=WORKERS)
    controller.watch(logic.sets, lambda found: [key_of(found)])
    owned = context.informers.index(core.PODS, owner_or_namespace)
    pods = context.informers.subset(core.PODS, is_outside_replica_sets)
    controller.watch(pods, logic.keys_of_pod, size=partial(count_owned, logic.sets, owned))
    controller.watch(logic.revisions.reader, lambda revision: owner_keys(revision, KIND))
    controller.watch(logic.claims, logic.keys_of_claim)
    return controller
