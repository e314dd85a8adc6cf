"""Scheduling algorithm: filter the nodes, score them, select the best. Pure."""

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field

from edgekube.scheduler.equivalence_cache import EquivalenceCache, Evaluation, NodeEvaluator
from edgekube.scheduler.filters import NodeFilter, PreFilterRejected, UnschedulableAndUnresolvable
from edgekube.scheduler.node_info import NodeInfo, PodInfo, Snapshot
from edgekube.scheduler.plugins import FilterPlugin, Plugins, ScoreNormalization, ScorePlugin
from edgekube.scheduler.scores import MAX_NODE_SCORE

MIN_FEASIBLE_NODES = 100
"""Nodes that are always searched; in larger clusters a share must be feasible (percentageOfNodesToScore)."""
PREEMPTION_NOT_HELPFUL = "Preemption is not helpful for scheduling"
NO_VICTIMS_FOUND = "No preemption victims found for incoming pod"


@dataclass(frozen=True, slots=True)
class ScheduleResult:
    """The node selected for a pod."""

    node: str
    evaluated_nodes: int


@dataclass(frozen=True, slots=True)
class Unschedulable:
    """No node is feasible; `plugins` are the filters that rejected nodes."""

    message: str
    plugins: frozenset[str]
    candidates: tuple[NodeInfo, ...] = ()
    """Nodes on which preemption might help."""
    preemption: str = ""
    """Why preemption does not help, for the message."""

    def __str__(self) -> str:
        return f"{self.message} preemption: {self.preemption}" if self.preemption else self.message


NodeFilters = Sequence[tuple[FilterPlugin, NodeFilter]]


def schedule_pod(
    pod: PodInfo,
    snapshot: Snapshot,
    plugins: Plugins,
    *,
    start: int = 0,
    memory: EquivalenceCache | None = None,
) -> ScheduleResult | Unschedulable:
    """Select a node; the search starts at node number `start`, so that all nodes are used evenly."""
    if not snapshot.nodes:
        return Unschedulable("no nodes available to schedule pods", frozenset({"NodeName"}))
    evaluator = (memory or EquivalenceCache()).evaluator_for(pod, snapshot, plugins)
    rest = run_pre_filters(pod, snapshot, evaluator.uncached)
    if isinstance(rest, Unschedulable):
        return rest
    checks = [*evaluator.checks, *rest]
    nominated_node = _nominated_node(pod, snapshot, checks)
    if nominated_node is not None:
        return ScheduleResult(nominated_node.name, 0)
    found = _find_feasible_nodes(pod, snapshot, checks, evaluator, rest=rest, start=start)
    if not found.feasible:
        return _unschedulable(pod, len(snapshot.nodes), found.refused)
    return ScheduleResult(_select_host(pod, snapshot, found, evaluator).name, found.evaluated_nodes)


@dataclass(slots=True)
class _FeasibleNodes:
    """Feasible nodes with their evaluations, and the rejected ones."""

    feasible: list[NodeInfo] = field(default_factory=list)
    findings: list[Evaluation] = field(default_factory=list)
    refused: list[tuple[NodeInfo, FilterPlugin, Sequence[str]]] = field(default_factory=list)
    evaluated_nodes: int = 0


def _find_feasible_nodes(
    pod: PodInfo,
    snapshot: Snapshot,
    checks: NodeFilters,
    evaluator: NodeEvaluator,
    *,
    rest: NodeFilters,
    start: int,
) -> _FeasibleNodes:
    """Evaluate nodes until enough are feasible; `rest` are the filters that are not cached."""
    found = _FeasibleNodes()
    nodes = snapshot.nodes
    total = len(snapshot.nodes)
    feasible = found.feasible
    enough = _num_feasible_nodes_to_find(total, pod)
    nominated = snapshot.nominated
    known = evaluator.evaluations
    for number in range(start, start + total):
        node = nodes[number % total]
        finding = known.get(node)
        if finding is None or finding[0] != node.version:
            finding = evaluator.evaluate(node)
        against = finding[1]
        if against is None:
            against = (_run_filters(node, rest) if rest else None) or (
                _run_filters_with_nominated_pods(pod, node, checks, snapshot) if nominated else None
            )
        if against is not None:
            found.refused.append((node, *against))
            continue
        feasible.append(node)
        found.findings.append(finding)
        if len(feasible) >= enough:
            break
    found.evaluated_nodes = number - start + 1
    return found


def run_pre_filters(pod: PodInfo, snapshot: Snapshot, plugins: Plugins) -> NodeFilters | Unschedulable:
    """Return the filters to run on each node, or Unschedulable if no node can be feasible."""
    checks: list[tuple[FilterPlugin, NodeFilter]] = []
    for row in plugins.filters:
        made = row.make(pod, snapshot)
        if isinstance(made, PreFilterRejected):
            head = f"0/{len(snapshot.nodes)} nodes are available"
            final = f"{head}: {len(snapshot.nodes)} {PREEMPTION_NOT_HELPFUL}."
            return Unschedulable(f"{head}: {made.reason}.", frozenset({row.name}), preemption=final)
        if made is not None:
            checks.append((row, made))
    return checks


def run_filters(
    pod: PodInfo, node: NodeInfo, checks: NodeFilters, snapshot: Snapshot
) -> tuple[FilterPlugin, Sequence[str]] | None:
    """Return the first filter that rejects the node and its reasons; None when the pod fits."""
    return _run_filters_with_nominated_pods(pod, node, checks, snapshot) or _run_filters(node, checks)


def _run_filters_with_nominated_pods(
    pod: PodInfo, node: NodeInfo, checks: NodeFilters, snapshot: Snapshot
) -> tuple[FilterPlugin, Sequence[str]] | None:
    """Return the rejection of a node as it will be once the pods nominated to it are there."""
    # Resources freed by preemption stay reserved for the pods that preempted, though they are not bound yet.
    coming = _nominated_pods(pod, node, snapshot) if snapshot.nominated else None
    return _run_filters(node.with_changes(added=coming), checks) if coming else None


def _run_filters(node: NodeInfo, checks: NodeFilters) -> tuple[FilterPlugin, Sequence[str]] | None:
    for row, check in checks:
        if why := check(node):
            return row, why
    return None


def _nominated_pods(pod: PodInfo, node: NodeInfo, snapshot: Snapshot) -> list[PodInfo]:
    coming = snapshot.nominated.get(node.name, ())
    return [other for other in coming if other.uid != pod.uid and other.priority >= pod.priority]


def _nominated_node(pod: PodInfo, snapshot: Snapshot, checks: NodeFilters) -> NodeInfo | None:
    """Return the node nominated for the pod by an earlier preemption, if the pod fits now."""
    name = pod.pod.status.nominated_node_name
    if not name:
        return None
    node = next((node for node in snapshot.nodes if node.name == name), None)
    return node if node is not None and run_filters(pod, node, checks, snapshot) is None else None


def _unschedulable(
    pod: PodInfo, total: int, refused: Sequence[tuple[NodeInfo, FilterPlugin, Sequence[str]]]
) -> Unschedulable:
    head = f"0/{total} nodes are available"
    reasons = Counter(reason for _, _, why in refused for reason in why)
    text = f"{head}: {_join_reasons(reasons)}."
    blamed = frozenset(row.name for _, row, _ in refused)
    if pod.pod.spec.preemption_policy == "Never":
        return Unschedulable(text, blamed, preemption="not eligible due to preemptionPolicy=Never.")
    candidates = tuple(node for node, row, why in refused if not _is_unresolvable(row, why))
    hopes = {PREEMPTION_NOT_HELPFUL: total - len(candidates), NO_VICTIMS_FOUND: len(candidates)}
    preemption = Counter({words: count for words, count in hopes.items() if count})
    return Unschedulable(text, blamed, candidates, f"{head}: {_join_reasons(preemption)}.")


def _is_unresolvable(row: FilterPlugin, why: Sequence[str]) -> bool:
    return row.unresolvable or any(isinstance(reason, UnschedulableAndUnresolvable) for reason in why)


def _select_host(
    pod: PodInfo, snapshot: Snapshot, found: _FeasibleNodes, evaluator: NodeEvaluator
) -> NodeInfo:
    nodes = found.feasible
    if len(nodes) == 1:
        return nodes[0]
    totals = [finding[2] for finding in found.findings]
    for number, row in enumerate(evaluator.relative):
        _add_scores(totals, [finding[3][number] for finding in found.findings], row)
    for row in evaluator.uncached.scores:
        measure = row.make(pod, snapshot)
        if measure is not None:
            _add_scores(totals, [measure(node) for node in nodes], row)
    most = max(totals)
    best = (node for node, points in zip(nodes, totals, strict=True) if points == most)
    return max(best, key=lambda node: (-len(node.pods), node.name))


def _add_scores(totals: list[float], measures: Sequence[float], row: ScorePlugin) -> None:
    """Normalise one plug-in's scores and add them to the totals."""
    low = min(measures)
    high = max(measures)
    if row.normalise is ScoreNormalization.NONE:
        low = 0.0
        scale = row.weight
    elif low == high:
        return
    else:
        scale = row.weight * MAX_NODE_SCORE / (high - low)
        if row.normalise is ScoreNormalization.LOW:
            low = high
            scale = -scale
    for number, measure in enumerate(measures):
        totals[number] += (measure - low) * scale


def _num_feasible_nodes_to_find(total: int, pod: PodInfo) -> int:
    """As kube-scheduler does; for a pod without preferences the best of the least number is as good."""
    if total <= MIN_FEASIBLE_NODES or not (pod.pod.spec.affinity or pod.pod.spec.topology_spread_constraints):
        return min(total, MIN_FEASIBLE_NODES)
    return max(MIN_FEASIBLE_NODES, total * max(50 - total // 125, 5) // 100)


def _join_reasons(reasons: Counter[str]) -> str:
    return ", ".join(sorted(f"{count} {reason}" for reason, count in reasons.items()))
