"""Decides which pods a StatefulSet creates and deletes next, and computes its new status.

The plan has three steps, in this order:

- Create missing pods, lowest ordinal first.
- Delete pods beyond `spec.replicas`, highest ordinal first.
- Replace pods of older revisions, from the highest ordinal down to `partition`, at most `maxUnavailable` at a
  time.

With the OrderedReady policy, the first two steps handle one pod at a time and wait for it before they
continue. With Parallel, they handle all pods at once. The functions in this module do no I/O.
"""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import islice, takewhile

from edgekube.api.helpers.pod_phases import TERMINAL_PHASES
from edgekube.api.intstr import scaled
from edgekube.api.types import apps_v1, core_v1
from edgekube.lib.clock import ParseTime, parse_time
from edgekube.server.controllers.controller_revisions import REVISION_LABEL
from edgekube.server.controllers.pod_creation import creatable_pod_count
from edgekube.server.controllers.pods import (
    available_at,
    desired_replicas,
    ready_since,
    seconds_until_next_available,
)
from edgekube.server.controllers.rollouts.outcome import NO_ROLLOUT, Outcome, with_failure
from edgekube.server.controllers.rollouts.steps import cannot_start
from edgekube.server.controllers.statefulset.pods import pods_by_ordinal, start_ordinal

PARALLEL = "Parallel"
ON_DELETE = "OnDelete"


@dataclass(frozen=True, slots=True, kw_only=True)
class ObservedStatefulSet:
    """The state from which a StatefulSet's pod creations and deletions are decided.

    It holds the StatefulSet, its pods, and the names for `status.currentRevision` and
    `status.updateRevision`.
    """

    owner: apps_v1.StatefulSet
    pods: Sequence[core_v1.Pod]
    current_revision: str
    update_revision: str
    now: float
    parse: ParseTime = parse_time
    """Converts the timestamp at which a pod became ready to Unix seconds."""
    held: Collection[str] = ()
    """The UIDs of the pods that must not be replaced yet, because their nodes are downloading images."""
    outcome: Outcome = NO_ROLLOUT
    is_staged: bool = False
    """Whether a staged rollout replaces the pods instead of the rolling update."""
    replaced: Collection[str] = ()
    """The names of the pods that a staged rollout is replacing."""
    offline_nodes: Collection[str] = ()


@dataclass(slots=True)
class Plan:
    """The pods that a StatefulSet must create and delete.

    Each pod to create is given as a pair of its ordinal and its ControllerRevision's name.
    """

    create: list[tuple[int, str]] = field(default_factory=list)
    delete: list[core_v1.Pod] = field(default_factory=list)
    requeue_after: float | None = None

    @property
    def has_changes(self) -> bool:
        """Whether any pod of the StatefulSet must be created or deleted."""
        return bool(self.create or self.delete)


def plan(observed: ObservedStatefulSet) -> Plan:
    """Decide which pods a StatefulSet must create and delete next."""
    planned = Plan(
        requeue_after=seconds_until_next_available(
            observed.pods, observed.owner.spec.min_ready_seconds or 0, now=observed.now, parse=observed.parse
        )
    )
    if observed.owner.metadata.deletion_timestamp:
        return planned
    by_ordinal = pods_by_ordinal(observed.owner, observed.pods)
    first = start_ordinal(observed.owner)
    replicas = range(first, first + desired_replicas(observed.owner))
    is_ordered = observed.owner.spec.pod_management_policy != PARALLEL
    create = _create_next if is_ordered else _create_all
    surplus = [pod for ordinal, pod in by_ordinal.items() if ordinal not in replicas]
    if not create(observed, planned, replicas, by_ordinal):
        failed = [pod for pod in surplus if _is_failed_update(observed, pod)]
        if failed and not any(pod.metadata.deletion_timestamp for pod in surplus):
            planned.delete.append(failed[-1])
    elif _scale_down(observed, planned, surplus, by_ordinal, is_ordered=is_ordered):
        _rolling_update(
            observed, planned, [pod for ordinal, pod in by_ordinal.items() if ordinal in replicas]
        )
    return planned


def revision_of(pod: core_v1.Pod) -> str:
    """Return the name of the ControllerRevision that a pod was created from."""
    return pod.metadata.labels.get(REVISION_LABEL, "")


def partition(owner: apps_v1.StatefulSet) -> int:
    """Return a StatefulSet's rolling update partition. Pods with lower ordinals are not updated."""
    strategy = owner.spec.update_strategy
    rolling = strategy.rolling_update if strategy else None
    return (rolling.partition or 0) if rolling else 0


def max_unavailable(owner: apps_v1.StatefulSet) -> int:
    """Return how many of a StatefulSet's pods may be unavailable during an update."""
    strategy = owner.spec.update_strategy
    rolling = strategy.rolling_update if strategy else None
    desired = rolling.max_unavailable if rolling else None
    return max(1, scaled(1 if desired is None else desired, desired_replicas(owner), round_up=True))


def is_available(observed: ObservedStatefulSet, pod: core_v1.Pod) -> bool:
    """Return whether a pod is running and has been ready for `minReadySeconds`."""
    at = available_at(pod, observed.owner.spec.min_ready_seconds or 0, parse=observed.parse)
    return at is not None and at <= observed.now and pod.status.phase == "Running"


def is_healthy(observed: ObservedStatefulSet, pod: core_v1.Pod) -> bool:
    """Return whether a pod is available and not terminating."""
    return is_available(observed, pod) and not pod.metadata.deletion_timestamp


def _create_next(
    observed: ObservedStatefulSet, planned: Plan, replicas: range, by_ordinal: Mapping[int, core_v1.Pod]
) -> bool:
    """Plan the next step for a StatefulSet's first missing or unhealthy pod, in order of ordinals.

    A missing pod is added to `planned` for creation. A terminated pod is added for deletion, so that it can
    be recreated. For any other unhealthy pod, the StatefulSet waits. Only the pods that a staged rollout has
    deleted do not wait indefinitely, because a rollback must reach them.

    Returns:
        True if all pods are healthy.
    """
    for ordinal in replicas:
        pod = by_ordinal.get(ordinal)
        if pod is None:
            planned.create.append((ordinal, _revision_for(observed, ordinal - replicas.start)))
        elif _is_terminated(pod):
            planned.delete.append(pod)
        elif is_healthy(observed, pod):
            continue
        elif _may_stay_unhealthy(observed, pod):
            _create_replaced(observed, planned, replicas=replicas, by_ordinal=by_ordinal)
        return False
    return True


def _may_stay_unhealthy(observed: ObservedStatefulSet, pod: core_v1.Pod) -> bool:
    """Return whether a pod is offline, cannot start, or may be repaired only in a later wave."""
    is_outdated = revision_of(pod) != observed.update_revision and not pod.metadata.deletion_timestamp
    return is_outdated or pod.spec.node_name in observed.offline_nodes or cannot_start(pod)


def _create_replaced(
    observed: ObservedStatefulSet, planned: Plan, *, replicas: range, by_ordinal: Mapping[int, core_v1.Pod]
) -> None:
    """Add the pods that a staged rollout has deleted to `planned`, for creation."""
    suffixes = {name.rpartition("-")[2] for name in observed.replaced}
    for ordinal in sorted(int(suffix) for suffix in suffixes if suffix.isdecimal()):
        if ordinal in replicas and ordinal not in by_ordinal:
            planned.create.append((ordinal, _revision_for(observed, ordinal - replicas.start)))


def _create_all(
    observed: ObservedStatefulSet, planned: Plan, replicas: range, by_ordinal: Mapping[int, core_v1.Pod]
) -> bool:
    """Add the missing pods of a Parallel StatefulSet to `planned`, for creation.

    The number of pods created at once is limited. Terminated pods are added for deletion, so that they can be
    recreated.

    Returns:
        Always True, which lets the caller continue without waiting for these pods.
    """
    existing = [pod for ordinal, pod in by_ordinal.items() if ordinal in replicas]
    planned.delete += filter(_is_terminated, existing)
    creatable = creatable_pod_count(len(replicas) - len(existing), existing)
    missing = (ordinal for ordinal in replicas if ordinal not in by_ordinal)
    planned.create += [
        (ordinal, _revision_for(observed, ordinal - replicas.start)) for ordinal in islice(missing, creatable)
    ]
    return True


def _is_terminated(pod: core_v1.Pod) -> bool:
    return pod.status.phase in TERMINAL_PHASES and not pod.metadata.deletion_timestamp


def _revision_for(observed: ObservedStatefulSet, index: int) -> str:
    strategy = observed.owner.spec.update_strategy
    is_rolling_update = strategy is None or strategy.type != ON_DELETE
    return (
        observed.current_revision
        if is_rolling_update and index < partition(observed.owner)
        else observed.update_revision
    )


def _is_failed_update(observed: ObservedStatefulSet, pod: core_v1.Pod) -> bool:
    """Return whether a surplus pod does not work after a staged update, which only its deletion can undo."""
    return (
        observed.is_staged
        and revision_of(pod) != observed.current_revision
        and ready_since(pod) is None
        and pod.spec.node_name not in observed.offline_nodes
    )


def _scale_down(
    observed: ObservedStatefulSet,
    planned: Plan,
    condemned: Sequence[core_v1.Pod],
    by_ordinal: Mapping[int, core_v1.Pod],
    *,
    is_ordered: bool,
) -> bool:
    """Mark the StatefulSet pods beyond `spec.replicas` for deletion, highest ordinal first.

    Returns:
        True if no such pods exist, which means that scaling down is complete.
    """
    surplus = {pod.metadata.name for pod in condemned}
    remaining = (pod for pod in by_ordinal.values() if pod.metadata.name not in surplus)
    # If several pods are unhealthy, those with higher ordinals are kept until they recover. Terminated pods
    # are excluded because they never recover.
    first_unhealthy = next(
        (
            pod
            for pod in (*remaining, *condemned)
            if not is_healthy(observed, pod) and not _is_terminated(pod)
        ),
        None,
    )
    for pod in reversed(condemned):
        if pod.metadata.deletion_timestamp:
            if is_ordered:
                return False
            continue
        may_recover = not is_available(observed, pod) and not _is_terminated(pod)
        # A staged rollout neither repairs a surplus pod nor rolls it back, so waiting could last forever.
        is_abandoned = observed.is_staged and pod.spec.node_name not in observed.offline_nodes
        if is_ordered and may_recover and not is_abandoned and pod is not first_unhealthy:
            return False
        planned.delete.append(pod)
        if is_ordered:
            return False
    return not condemned


def _rolling_update(observed: ObservedStatefulSet, planned: Plan, pods: Sequence[core_v1.Pod]) -> None:
    """Plan to delete pods of older revisions. A later reconcile recreates them with the new revision."""
    strategy = observed.owner.spec.update_strategy
    if observed.is_staged or (strategy is not None and strategy.type == ON_DELETE):
        return
    allowed = max_unavailable(observed.owner)
    targets = list(reversed(pods[partition(observed.owner) :]))
    unavailable = (
        sum(not is_healthy(observed, pod) for pod in pods) + desired_replicas(observed.owner) - len(pods)
    )
    # An unhealthy pod of an old revision is replaced without increasing `unavailable`, because waiting for it
    # could block the rollout forever. With maxUnavailable 1, the rollout also waits for each updated pod to
    # become healthy.
    for pod in takewhile(lambda pod: pod.metadata.uid not in observed.held, targets):
        if pod.metadata.deletion_timestamp:
            continue
        if revision_of(pod) == observed.update_revision:
            if not is_healthy(observed, pod) and allowed == 1:
                return
            continue
        if is_healthy(observed, pod):
            if unavailable >= allowed:
                return
            unavailable += 1
        elif unavailable > allowed:
            return
        planned.delete.append(pod)
        if allowed == 1:
            return


def status(observed: ObservedStatefulSet, collisions: int) -> apps_v1.StatefulSetStatus:
    """Compute a StatefulSet's new status, with `collisions` as its `collisionCount`."""
    owner = observed.owner
    pods = list(pods_by_ordinal(observed.owner, observed.pods).values())
    old = owner.status or apps_v1.StatefulSetStatus(replicas=0)
    remaining = [pod for pod in pods if not pod.metadata.deletion_timestamp]
    ready = [pod for pod in pods if ready_since(pod) is not None and pod.status.phase == "Running"]
    updated = sum(revision_of(pod) == observed.update_revision for pod in remaining)
    current = sum(revision_of(pod) == observed.current_revision for pod in remaining)
    target = desired_replicas(owner)
    updated = observed.outcome.updated_count(updated, min(target, len(remaining)) - partition(owner))
    current_revision = observed.current_revision
    strategy = owner.spec.update_strategy
    is_rolling_update = strategy is None or strategy.type != ON_DELETE
    if is_rolling_update and updated == len(ready) == len(pods) == target:
        current_revision = observed.update_revision
        current = updated
    return apps_v1.StatefulSetStatus(
        replicas=len(pods),
        ready_replicas=len(ready) or None,
        available_replicas=sum(is_available(observed, pod) for pod in pods),
        current_replicas=current or None,
        updated_replicas=updated or None,
        current_revision=current_revision,
        update_revision=observed.update_revision,
        collision_count=collisions,
        conditions=with_failure(old.conditions, observed.outcome.failure, kind=apps_v1.StatefulSetCondition),
        observed_generation=owner.metadata.generation,
    )
