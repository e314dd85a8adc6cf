"""
Plan of a StatefulSet: pods to create and delete next, and the new status. Pure.

Three steps, in this order: create missing pods (lowest ordinal first), delete pods beyond spec.replicas
(highest first), replace pods of older revisions (highest first, down to `partition`, maxUnavailable at a
time). With OrderedReady the first two handle one pod at a time, and whatever follows waits until that pod is
available; with Parallel they handle all pods at once.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from itertools import islice

from edgekube.api.helpers.pod_phases import TERMINAL_PHASES
from edgekube.api.intstr import scaled
from edgekube.api.types import apps_v1, core_v1
from edgekube.controllers.controller_revisions import REVISION_LABEL
from edgekube.controllers.pod_creation import creatable
from edgekube.controllers.pods import (
    available_at,
    desired_replicas,
    ready_since,
    seconds_until_next_available,
)
from edgekube.controllers.statefulset.pods import pods_by_ordinal, start_ordinal
from edgekube.lib.clock import ParseTime, parse_time

PARALLEL = "Parallel"
ON_DELETE = "OnDelete"


@dataclass(frozen=True, slots=True, kw_only=True)
class ObservedStatefulSet:
    """A StatefulSet, its pods, and the names of its current and update revision."""

    owner: apps_v1.StatefulSet
    pods: Sequence[core_v1.Pod]
    current_revision: str
    update_revision: str
    now: float
    parse: ParseTime = parse_time
    """Reads since when pods are ready."""


@dataclass(slots=True)
class Plan:
    """Ordinals to create with their revision, and pods to delete."""

    create: list[tuple[int, str]] = field(default_factory=list)
    delete: list[core_v1.Pod] = field(default_factory=list)
    requeue_after: float | None = None

    @property
    def has_changes(self) -> bool:
        """Tell whether pods are created or deleted."""
        return bool(self.create or self.delete)


def plan(facts: ObservedStatefulSet) -> Plan:
    """Plan the next step."""
    decided = Plan(
        requeue_after=seconds_until_next_available(
            facts.pods, facts.owner.spec.min_ready_seconds or 0, now=facts.now, parse=facts.parse
        )
    )
    if facts.owner.metadata.deletion_timestamp:
        return decided
    found = pods_by_ordinal(facts.owner, facts.pods)
    first = start_ordinal(facts.owner)
    replicas = range(first, first + desired_replicas(facts.owner))
    one_by_one = facts.owner.spec.pod_management_policy != PARALLEL
    create = _create_next if one_by_one else _create_all
    if create(facts, decided, replicas, found) and _scale_down(
        facts,
        decided,
        [pod for ordinal, pod in found.items() if ordinal not in replicas],
        found,
        one_by_one=one_by_one,
    ):
        _rolling_update(facts, decided, [pod for ordinal, pod in found.items() if ordinal in replicas])
    return decided


def revision_of(pod: core_v1.Pod) -> str:
    """Return the name of the pod's revision."""
    return pod.metadata.labels.get(REVISION_LABEL, "")


def partition(owner: apps_v1.StatefulSet) -> int:
    """Return updateStrategy.rollingUpdate.partition: lower ordinals keep their revision."""
    strategy = owner.spec.update_strategy
    rolling = strategy.rolling_update if strategy else None
    return (rolling.partition or 0) if rolling else 0


def is_available(facts: ObservedStatefulSet, pod: core_v1.Pod) -> bool:
    """Tell whether the pod has been ready for minReadySeconds."""
    at = available_at(pod, facts.owner.spec.min_ready_seconds or 0, parse=facts.parse)
    return at is not None and at <= facts.now and pod.status.phase == "Running"


def is_healthy(facts: ObservedStatefulSet, pod: core_v1.Pod) -> bool:
    """Tell whether the pod is available and not terminating."""
    return is_available(facts, pod) and not pod.metadata.deletion_timestamp


def _create_next(
    facts: ObservedStatefulSet, decided: Plan, replicas: range, found: Mapping[int, core_v1.Pod]
) -> bool:
    """Create the first missing pod, or replace it if terminated; return whether the next step may follow."""
    for ordinal in replicas:
        pod = found.get(ordinal)
        if pod is None:
            decided.create.append((ordinal, _revision_for(facts, ordinal - replicas.start)))
        elif _is_terminated(pod):
            decided.delete.append(pod)
        elif is_healthy(facts, pod):
            continue
        return False
    return True


def _create_all(
    facts: ObservedStatefulSet, decided: Plan, replicas: range, found: Mapping[int, core_v1.Pod]
) -> bool:
    """Create missing pods, a burst at a time, and replace terminated ones; the next step may always follow."""
    existing = [pod for ordinal, pod in found.items() if ordinal in replicas]
    decided.delete += filter(_is_terminated, existing)
    room = creatable(len(replicas) - len(existing), existing)
    missing = (ordinal for ordinal in replicas if ordinal not in found)
    decided.create += [
        (ordinal, _revision_for(facts, ordinal - replicas.start)) for ordinal in islice(missing, room)
    ]
    return True


def _is_terminated(pod: core_v1.Pod) -> bool:
    return pod.status.phase in TERMINAL_PHASES and not pod.metadata.deletion_timestamp


def _revision_for(facts: ObservedStatefulSet, index: int) -> str:
    strategy = facts.owner.spec.update_strategy
    rolls = strategy is None or strategy.type != ON_DELETE
    return facts.current_revision if rolls and index < partition(facts.owner) else facts.update_revision


def _scale_down(
    facts: ObservedStatefulSet,
    decided: Plan,
    condemned: Sequence[core_v1.Pod],
    found: Mapping[int, core_v1.Pod],
    *,
    one_by_one: bool,
) -> bool:
    """Delete pods beyond spec.replicas, highest ordinal first; return whether the next step may follow."""
    surplus = {pod.metadata.name for pod in condemned}
    staying = (pod for pod in found.values() if pod.metadata.name not in surplus)
    # Of several unhealthy pods the higher ones stay until they recover; a terminated pod never does.
    first_unhealthy = next(
        (pod for pod in (*staying, *condemned) if not is_healthy(facts, pod) and not _is_terminated(pod)),
        None,
    )
    for pod in reversed(condemned):
        if pod.metadata.deletion_timestamp:
            if one_by_one:
                return False
            continue
        recovers = not is_available(facts, pod) and not _is_terminated(pod)
        if one_by_one and recovers and pod is not first_unhealthy:
            return False
        decided.delete.append(pod)
        if one_by_one:
            return False
    return not condemned


def _rolling_update(facts: ObservedStatefulSet, decided: Plan, pods: Sequence[core_v1.Pod]) -> None:
    """Delete pods of older revisions; the next reconcile creates them with the update revision."""
    strategy = facts.owner.spec.update_strategy
    if strategy is not None and strategy.type == ON_DELETE:
        return
    rolling = strategy.rolling_update if strategy else None
    desired = rolling.max_unavailable if rolling else None
    allowed = max(1, scaled(1 if desired is None else desired, desired_replicas(facts.owner), round_up=True))
    targets = list(reversed(pods[partition(facts.owner) :]))
    unavailable = sum(not is_healthy(facts, pod) for pod in pods) + desired_replicas(facts.owner) - len(pods)
    # An unhealthy pod of an old revision is replaced without adding to `unavailable`: waiting for it could block
    # the roll for ever. With maxUnavailable 1 the roll also waits for each updated pod to become healthy.
    for pod in targets:
        if pod.metadata.deletion_timestamp:
            continue
        if revision_of(pod) == facts.update_revision:
            if not is_healthy(facts, pod) and allowed == 1:
                return
            continue
        if is_healthy(facts, pod):
            if unavailable >= allowed:
                return
            unavailable += 1
        elif unavailable > allowed:
            return
        decided.delete.append(pod)
        if allowed == 1:
            return


def status(facts: ObservedStatefulSet, collisions: int) -> apps_v1.StatefulSetStatus:
    """Return the new status; `collisions` is collisionCount."""
    owner = facts.owner
    pods = list(pods_by_ordinal(facts.owner, facts.pods).values())
    old = owner.status or apps_v1.StatefulSetStatus(replicas=0)
    staying = [pod for pod in pods if not pod.metadata.deletion_timestamp]
    ready = [pod for pod in pods if ready_since(pod) is not None and pod.status.phase == "Running"]
    updated = sum(revision_of(pod) == facts.update_revision for pod in staying)
    current = sum(revision_of(pod) == facts.current_revision for pod in staying)
    goal = desired_replicas(owner)
    running = facts.current_revision
    strategy = owner.spec.update_strategy
    rolls = strategy is None or strategy.type != ON_DELETE
    if rolls and updated == len(ready) == len(pods) == goal:
        running = facts.update_revision
        current = updated
    return apps_v1.StatefulSetStatus(
        replicas=len(pods),
        ready_replicas=len(ready) or None,
        available_replicas=sum(is_available(facts, pod) for pod in pods),
        current_replicas=current or None,
        updated_replicas=updated or None,
        current_revision=running,
        update_revision=facts.update_revision,
        collision_count=collisions,
        conditions=old.conditions,
        observed_generation=owner.metadata.generation,
    )
