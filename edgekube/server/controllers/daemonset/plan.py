"""Decides which pods a DaemonSet creates and deletes, and computes its new status.

The functions in this module do no I/O.
"""

from collections import defaultdict
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, field

from edgekube.api.helpers.pod_phases import TERMINAL_PHASES
from edgekube.api.intstr import scaled
from edgekube.api.types import apps_v1, core_v1
from edgekube.lib.clock import ParseTime, parse_time
from edgekube.server.controllers.controller_revisions import REVISION_LABEL
from edgekube.server.controllers.daemonset.daemon_pods import NodeFit, node_fit, target_node
from edgekube.server.controllers.pods import available_at, ready_since, seconds_until_next_available
from edgekube.server.controllers.rollouts.outcome import NO_ROLLOUT, Outcome, with_failure

ON_DELETE = "OnDelete"


@dataclass(frozen=True, slots=True, kw_only=True)
class ObservedDaemonSet:
    """The state from which a DaemonSet's pod creations and deletions are decided.

    It holds the DaemonSet, its pods, the hash of its current ControllerRevision, and all nodes.
    """

    owner: apps_v1.DaemonSet
    nodes: Sequence[core_v1.Node]
    pods: Sequence[core_v1.Pod]
    revision_hash: str
    now: float
    parse: ParseTime = parse_time
    """Converts the timestamp at which a pod became ready to Unix seconds."""
    held: Collection[str] = ()
    """The UIDs of the pods that must not be replaced yet, because their nodes are downloading images."""
    outcome: Outcome = NO_ROLLOUT
    returning_nodes: Collection[str] = ()
    """The nodes that get a pod despite a NoSchedule taint, because a rollback has deleted their old one."""
    staged_owner: Callable[[str], apps_v1.DaemonSet] | None = None
    """In a staged rollout, returns the DaemonSet with the template that a node must run.

    The rollout then replaces the pods instead of the rolling update.
    """


@dataclass(slots=True)
class Plan:
    """The pod changes for one DaemonSet.

    It lists the nodes that need a pod, the pods to delete, and the failed pods to replace after a backoff.
    """

    create: list[str] = field(default_factory=list)
    delete: list[core_v1.Pod] = field(default_factory=list)
    outdated: list[core_v1.Pod] = field(default_factory=list)
    """The pods in `delete` that a rolling update stops before their replacements exist."""
    failed: list[core_v1.Pod] = field(default_factory=list)
    requeue_after: float | None = None

    @property
    def has_changes(self) -> bool:
        """Whether any pod of the DaemonSet must be created or deleted."""
        return bool(self.create or self.delete or self.failed)


@dataclass(frozen=True, slots=True)
class _DaemonNode:
    """A node and the DaemonSet's pods on it."""

    name: str
    node_fit: NodeFit
    pods: tuple[core_v1.Pod, ...]


def plan(observed: ObservedDaemonSet) -> Plan:
    """Decide which pods a DaemonSet must create and delete next."""
    planned = Plan(
        requeue_after=seconds_until_next_available(
            observed.pods, observed.owner.spec.min_ready_seconds or 0, now=observed.now, parse=observed.parse
        )
    )
    if observed.owner.metadata.deletion_timestamp:
        return planned
    nodes = _daemon_nodes(observed)
    for node in nodes:
        _plan_node(observed, planned, node)
    known = {node.name for node in nodes}
    stranded = [
        pod for pod in observed.pods if target_node(pod) not in known and not pod.metadata.deletion_timestamp
    ]
    # Pods that are bound to a deleted node are left to the pod garbage collector.
    planned.delete += [pod for pod in stranded if not pod.spec.node_name and target_node(pod)]
    strategy = observed.owner.spec.update_strategy
    is_rolling = observed.staged_owner is None and (strategy is None or strategy.type != ON_DELETE)
    if is_rolling and not planned.has_changes:
        _rolling_update(observed, planned, nodes)
    return planned


def is_updated(observed: ObservedDaemonSet, pod: core_v1.Pod) -> bool:
    """Return whether a pod was created from the DaemonSet's current template."""
    return pod.metadata.labels.get(REVISION_LABEL) == observed.revision_hash


def is_available(observed: ObservedDaemonSet, pod: core_v1.Pod) -> bool:
    """Return whether a pod has been ready for `minReadySeconds` and is not terminating."""
    at = available_at(pod, observed.owner.spec.min_ready_seconds or 0, parse=observed.parse)
    return at is not None and at <= observed.now and not pod.metadata.deletion_timestamp


def _daemon_nodes(observed: ObservedDaemonSet) -> list[_DaemonNode]:
    by_node: dict[str, list[core_v1.Pod]] = defaultdict(list)
    for pod in observed.pods:
        by_node[target_node(pod)].append(pod)
    owner_on = observed.staged_owner or (lambda _node: observed.owner)
    return [
        _DaemonNode(
            node.metadata.name,
            node_fit(owner_on(node.metadata.name), node),
            tuple(by_node.get(node.metadata.name, ())),
        )
        for node in observed.nodes
    ]


def _plan_node(observed: ObservedDaemonSet, planned: Plan, node: _DaemonNode) -> None:
    """Decide which DaemonSet pods to create or delete on one node, and add them to `planned`."""
    terminating = [pod for pod in node.pods if pod.metadata.deletion_timestamp]
    failed = [pod for pod in node.pods if pod.status.phase in TERMINAL_PHASES and pod not in terminating]
    running = [pod for pod in node.pods if pod not in terminating and pod not in failed]
    if not node.node_fit.may_stay:
        planned.delete += [*running, *failed]
        return
    if not node.pods:
        if node.node_fit.should_run or node.name in observed.returning_nodes:
            planned.create.append(node.name)
        return
    planned.failed += failed
    if len(running) > 1:
        planned.delete += _surplus_pods(observed, running)


def _surplus_pods(observed: ObservedDaemonSet, running: Sequence[core_v1.Pod]) -> Sequence[core_v1.Pod]:
    """Return the pods to delete because a node runs more than one pod of the DaemonSet.

    With `maxSurge`, an old pod is kept until its replacement is available.
    """
    by_age = sorted(
        running, key=lambda pod: (not pod.spec.node_name, parse_time(pod.metadata.creation_timestamp))
    )
    new = [pod for pod in by_age if is_updated(observed, pod)]
    old = [pod for pod in by_age if not is_updated(observed, pod)]
    if not (_max_surge(observed, len(observed.nodes)) and new and old):
        return by_age[1:]
    if is_available(observed, new[0]) or not is_available(observed, old[0]):
        return [*new[1:], *old]
    return [*new[1:], *old[1:]]


def _rolling_update(observed: ObservedDaemonSet, planned: Plan, nodes: Sequence[_DaemonNode]) -> None:
    """Plan the replacement of pods that have an older revision.

    With `maxSurge`, the new pod is created before the old one is deleted. Otherwise, old pods are deleted
    first, within the `maxUnavailable` limit.
    """
    active = [node for node in nodes if node.node_fit.should_run]
    surge = _max_surge(observed, len(active))
    max_unavailable = _max_unavailable(observed, len(active))
    old = [
        (node, pod)
        for node in active
        for pod in _non_terminating_pods(node)
        if not is_updated(observed, pod) and pod.metadata.uid not in observed.held
    ]
    if surge:
        surging = sum(len(_non_terminating_pods(node)) > 1 for node in active)
        surge_candidates = [
            node for node, pod in old if len(_non_terminating_pods(node)) == 1 and is_available(observed, pod)
        ]
        planned.delete += [
            pod
            for node, pod in old
            if len(_non_terminating_pods(node)) == 1 and not is_available(observed, pod)
        ]
        planned.create += [node.name for node in surge_candidates[: max(0, surge - surging)]]
        return
    missing = sum(not any(is_available(observed, pod) for pod in node.pods) for node in active)
    unavailable = [pod for _, pod in old if not is_available(observed, pod)]
    available = [pod for _, pod in old if is_available(observed, pod)]
    # Replacing a pod that is already unavailable does not count against maxUnavailable.
    planned.outdated = [*unavailable, *available[: max(0, max_unavailable - missing)]]
    planned.delete += planned.outdated


def _non_terminating_pods(node: _DaemonNode) -> list[core_v1.Pod]:
    return [pod for pod in node.pods if not pod.metadata.deletion_timestamp]


def _max_surge(observed: ObservedDaemonSet, nodes: int) -> int:
    rolling = _rolling_update_settings(observed)
    return scaled(rolling.max_surge or 0, nodes, round_up=True)


def _max_unavailable(observed: ObservedDaemonSet, nodes: int) -> int:
    desired = _rolling_update_settings(observed).max_unavailable
    return scaled(1 if desired is None else desired, nodes, round_up=True)


def _rolling_update_settings(observed: ObservedDaemonSet) -> apps_v1.RollingUpdateDaemonSet:
    strategy = observed.owner.spec.update_strategy
    return (strategy and strategy.rolling_update) or apps_v1.RollingUpdateDaemonSet()


def status(observed: ObservedDaemonSet, collisions: int) -> apps_v1.DaemonSetStatus:
    """Compute a DaemonSet's new status, with `collisions` as its `collisionCount`."""
    old = observed.owner.status or _EMPTY_STATUS
    counts: Mapping[str, int] = _counts(observed)
    return apps_v1.DaemonSetStatus(
        current_number_scheduled=counts["current"],
        desired_number_scheduled=counts["desired"],
        number_misscheduled=counts["misplaced"],
        number_ready=counts["ready"],
        updated_number_scheduled=observed.outcome.updated_count(counts["updated"], counts["desired"]) or None,
        number_available=counts["available"] or None,
        number_unavailable=counts["desired"] - counts["available"] or None,
        collision_count=collisions or old.collision_count,
        conditions=with_failure(old.conditions, observed.outcome.failure, kind=apps_v1.DaemonSetCondition),
        observed_generation=observed.owner.metadata.generation,
    )


_EMPTY_STATUS = apps_v1.DaemonSetStatus(
    current_number_scheduled=0, desired_number_scheduled=0, number_misscheduled=0, number_ready=0
)


def _counts(observed: ObservedDaemonSet) -> dict[str, int]:
    counts = dict.fromkeys(("current", "desired", "misplaced", "ready", "updated", "available"), 0)
    for node in _daemon_nodes(observed):
        # If no node counted while all are offline, clients would take an unfinished rollout for a success.
        is_awaited = observed.outcome.is_unfinished and node.node_fit.may_stay and node.pods
        if not (node.node_fit.should_run or is_awaited):
            counts["misplaced"] += bool(node.pods)
            continue
        counts["desired"] += 1
        if not node.pods:
            continue
        counts["current"] += 1
        newest = max(node.pods, key=lambda pod: parse_time(pod.metadata.creation_timestamp))
        ready = [pod for pod in node.pods if ready_since(pod) is not None]
        counts["ready"] += bool(ready)
        counts["available"] += any(is_available(observed, pod) for pod in ready)
        counts["updated"] += is_updated(observed, newest)
    return counts
