"""Plan of a DaemonSet: nodes that get a pod, pods to delete, and the new status. Pure."""

from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

from edgekube.api.helpers.pod_phases import TERMINAL_PHASES
from edgekube.api.intstr import scaled
from edgekube.api.types import apps_v1, core_v1
from edgekube.controllers.controller_revisions import REVISION_LABEL
from edgekube.controllers.daemonset.daemon_pods import NodeFit, node_fit, target_node
from edgekube.controllers.pods import available_at, ready_since, seconds_until_next_available
from edgekube.lib.clock import ParseTime, parse_time

ON_DELETE = "OnDelete"


@dataclass(frozen=True, slots=True, kw_only=True)
class ObservedDaemonSet:
    """A DaemonSet, all nodes, its pods, and the hash of its current revision."""

    owner: apps_v1.DaemonSet
    nodes: Sequence[core_v1.Node]
    pods: Sequence[core_v1.Pod]
    revision_hash: str
    now: float
    parse: ParseTime = parse_time
    """Reads since when pods are ready."""


@dataclass(slots=True)
class Plan:
    """Nodes to create a pod on, pods to delete, and failed pods to replace after a back-off."""

    create: list[str] = field(default_factory=list)
    delete: list[core_v1.Pod] = field(default_factory=list)
    failed: list[core_v1.Pod] = field(default_factory=list)
    requeue_after: float | None = None

    @property
    def has_changes(self) -> bool:
        """Tell whether pods are created or deleted."""
        return bool(self.create or self.delete or self.failed)


@dataclass(frozen=True, slots=True)
class _DaemonNode:
    """A node with the DaemonSet's pods on it."""

    name: str
    node_fit: NodeFit
    pods: tuple[core_v1.Pod, ...]


def plan(facts: ObservedDaemonSet) -> Plan:
    """Plan the next step."""
    decided = Plan(
        requeue_after=seconds_until_next_available(
            facts.pods, facts.owner.spec.min_ready_seconds or 0, now=facts.now, parse=facts.parse
        )
    )
    if facts.owner.metadata.deletion_timestamp:
        return decided
    nodes = _daemon_nodes(facts)
    for node in nodes:
        _manage(facts, decided, node)
    known = {node.name for node in nodes}
    lost = [
        pod for pod in facts.pods if target_node(pod) not in known and not pod.metadata.deletion_timestamp
    ]
    # Pods bound to a deleted node are left to pod garbage collection.
    decided.delete += [pod for pod in lost if not pod.spec.node_name and target_node(pod)]
    strategy = facts.owner.spec.update_strategy
    if not decided.has_changes and (strategy is None or strategy.type != ON_DELETE):
        _rolling_update(facts, decided, nodes)
    return decided


def is_updated(facts: ObservedDaemonSet, pod: core_v1.Pod) -> bool:
    """Tell whether the pod has the current template."""
    return pod.metadata.labels.get(REVISION_LABEL) == facts.revision_hash


def is_available(facts: ObservedDaemonSet, pod: core_v1.Pod) -> bool:
    """Tell whether the pod has been ready for minReadySeconds and is not terminating."""
    at = available_at(pod, facts.owner.spec.min_ready_seconds or 0, parse=facts.parse)
    return at is not None and at <= facts.now and not pod.metadata.deletion_timestamp


def _daemon_nodes(facts: ObservedDaemonSet) -> list[_DaemonNode]:
    by_node: dict[str, list[core_v1.Pod]] = defaultdict(list)
    for pod in facts.pods:
        by_node[target_node(pod)].append(pod)
    return [
        _DaemonNode(
            node.metadata.name, node_fit(facts.owner, node), tuple(by_node.get(node.metadata.name, ()))
        )
        for node in facts.nodes
    ]


def _manage(facts: ObservedDaemonSet, decided: Plan, node: _DaemonNode) -> None:
    """Create a node's missing pod, delete surplus ones."""
    going = [pod for pod in node.pods if pod.metadata.deletion_timestamp]
    failed = [pod for pod in node.pods if pod.status.phase in TERMINAL_PHASES and pod not in going]
    running = [pod for pod in node.pods if pod not in going and pod not in failed]
    if not node.node_fit.may_stay:
        decided.delete += [*running, *failed]
        return
    if not node.pods:
        if node.node_fit.should_run:
            decided.create.append(node.name)
        return
    decided.failed += failed
    if len(running) > 1:
        decided.delete += _surplus_pods(facts, running)


def _surplus_pods(facts: ObservedDaemonSet, running: Sequence[core_v1.Pod]) -> Sequence[core_v1.Pod]:
    """Return the surplus pods of a node; with maxSurge an old pod stays until the new one is available."""
    by_age = sorted(
        running, key=lambda pod: (not pod.spec.node_name, parse_time(pod.metadata.creation_timestamp))
    )
    new = [pod for pod in by_age if is_updated(facts, pod)]
    old = [pod for pod in by_age if not is_updated(facts, pod)]
    if not (_max_surge(facts, len(facts.nodes)) and new and old):
        return by_age[1:]
    if is_available(facts, new[0]) or not is_available(facts, old[0]):
        return [*new[1:], *old]
    return [*new[1:], *old[1:]]


def _rolling_update(facts: ObservedDaemonSet, decided: Plan, nodes: Sequence[_DaemonNode]) -> None:
    """Replace pods of older revisions: with maxSurge create first, delete later; else within maxUnavailable."""
    active = [node for node in nodes if node.node_fit.should_run]
    surge = _max_surge(facts, len(active))
    fewer = _max_unavailable(facts, len(active))
    old = [(node, pod) for node in active for pod in _staying(node) if not is_updated(facts, pod)]
    if surge:
        surging = sum(len(_staying(node)) > 1 for node in active)
        alone = [node for node, pod in old if len(_staying(node)) == 1 and is_available(facts, pod)]
        decided.delete += [
            pod for node, pod in old if len(_staying(node)) == 1 and not is_available(facts, pod)
        ]
        decided.create += [node.name for node in alone[: max(0, surge - surging)]]
        return
    missing = sum(not any(is_available(facts, pod) for pod in node.pods) for node in active)
    broken = [pod for _, pod in old if not is_available(facts, pod)]
    working = [pod for _, pod in old if is_available(facts, pod)]
    # Unavailable pods are replaced without using up maxUnavailable.
    decided.delete += [*broken, *working[: max(0, fewer - missing)]]


def _staying(node: _DaemonNode) -> list[core_v1.Pod]:
    return [pod for pod in node.pods if not pod.metadata.deletion_timestamp]


def _max_surge(facts: ObservedDaemonSet, nodes: int) -> int:
    rolling = _rolling(facts)
    return scaled(rolling.max_surge or 0, nodes, round_up=True)


def _max_unavailable(facts: ObservedDaemonSet, nodes: int) -> int:
    desired = _rolling(facts).max_unavailable
    return scaled(1 if desired is None else desired, nodes, round_up=True)


def _rolling(facts: ObservedDaemonSet) -> apps_v1.RollingUpdateDaemonSet:
    strategy = facts.owner.spec.update_strategy
    return (strategy and strategy.rolling_update) or apps_v1.RollingUpdateDaemonSet()


def status(facts: ObservedDaemonSet, collisions: int) -> apps_v1.DaemonSetStatus:
    """Return the new status; `collisions` is collisionCount."""
    old = facts.owner.status or _NONE
    counts: Mapping[str, int] = _counts(facts)
    return apps_v1.DaemonSetStatus(
        current_number_scheduled=counts["current"],
        desired_number_scheduled=counts["desired"],
        number_misscheduled=counts["misplaced"],
        number_ready=counts["ready"],
        updated_number_scheduled=counts["updated"] or None,
        number_available=counts["available"] or None,
        number_unavailable=counts["desired"] - counts["available"] or None,
        collision_count=collisions or old.collision_count,
        conditions=old.conditions,
        observed_generation=facts.owner.metadata.generation,
    )


_NONE = apps_v1.DaemonSetStatus(
    current_number_scheduled=0, desired_number_scheduled=0, number_misscheduled=0, number_ready=0
)


def _counts(facts: ObservedDaemonSet) -> dict[str, int]:
    counts = dict.fromkeys(("current", "desired", "misplaced", "ready", "updated", "available"), 0)
    for node in _daemon_nodes(facts):
        if not node.node_fit.should_run:
            counts["misplaced"] += bool(node.pods)
            continue
        counts["desired"] += 1
        if not node.pods:
            continue
        counts["current"] += 1
        newest = max(node.pods, key=lambda pod: parse_time(pod.metadata.creation_timestamp))
        ready = [pod for pod in node.pods if ready_since(pod) is not None]
        counts["ready"] += bool(ready)
        counts["available"] += any(is_available(facts, pod) for pod in ready)
        counts["updated"] += is_updated(facts, newest)
    return counts
