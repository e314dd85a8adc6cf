"""Select a node for one pod by filtering the nodes and scoring the feasible ones.

The functions in this module do no I/O.
"""

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field, replace

from edgekube.api.edge.pod_readiness import outage_of
from edgekube.api.edge.staged_rollouts import PREVIOUS_NODE_ANNOTATION
from edgekube.server.scheduler.equivalence_cache import EquivalenceCache, Evaluation, NodeEvaluator
from edgekube.server.scheduler.filters import (
    NodeFilter,
    PreFilterRejected,
    Reason,
    UnschedulableAndUnresolvable,
)
from edgekube.server.scheduler.node_info import NodeInfo, PodInfo, Snapshot
from edgekube.server.scheduler.plugins import FilterPlugin, Plugins, ScoreNormalization, ScorePlugin
from edgekube.server.scheduler.scores import MAX_NODE_SCORE

MIN_FEASIBLE_NODES = 100
"""The minimum number of feasible nodes to look for.

Large clusters use a percentage (percentageOfNodesToScore).
"""
PREEMPTION_NOT_HELPFUL = "Preemption is not helpful for scheduling"
NO_VICTIMS_FOUND = "No preemption victims found for incoming pod"


@dataclass(frozen=True, slots=True)
class ScheduleResult:
    """The node selected for a pod."""

    node: str
    evaluated_nodes: int


@dataclass(frozen=True, slots=True)
class Unschedulable:
    """The result when no node is feasible. `plugins` names the filters that rejected nodes."""

    message: str
    plugins: frozenset[str]
    candidates: tuple[NodeInfo, ...] = ()
    """Nodes on which preemption might help."""
    preemption: str = ""
    """The part of the message that explains why preemption does not help."""
    cause: str = ""
    """The reason in the problem catalog for the node that came closest to running the pod."""

    def __str__(self) -> str:
        return f"{self.message} preemption: {self.preemption}" if self.preemption else self.message


NodeFilters = Sequence[tuple[FilterPlugin, NodeFilter]]


def schedule_pod(
    pod: PodInfo,
    snapshot: Snapshot,
    plugins: Plugins,
    *,
    start: int = 0,
    cache: EquivalenceCache | None = None,
) -> ScheduleResult | Unschedulable:
    """Select the best node for a pod.

    Args:
        pod: The pod to schedule.
        snapshot: The current cluster state.
        plugins: The plugins of the pod's scheduler profile.
        start: The index of the first node to examine. Rotating it spreads pods over all nodes.
        cache: Plugin results from earlier pods, or None to evaluate every node again.

    Returns:
        The selected node, or the reasons why no node is feasible.
    """
    if not snapshot.nodes:
        return Unschedulable("no nodes available to schedule pods", frozenset({"NodeName"}))
    evaluator = (cache or EquivalenceCache()).evaluator_for(pod, snapshot, plugins)
    rest = run_pre_filters(pod, snapshot, evaluator.uncached)
    if isinstance(rest, Unschedulable):
        return rest
    checks = [*evaluator.checks, *rest]
    nominated_node = _nominated_node(pod, snapshot, checks)
    if nominated_node is not None:
        return ScheduleResult(nominated_node.name, 0)
    if (prepared := _node_with_download(pod, snapshot, checks)) is not None:
        return prepared
    found = _find_feasible_nodes(pod, snapshot, checks, evaluator, rest=rest, start=start)
    if not found.feasible:
        failure = _unschedulable(pod, len(snapshot.nodes), found.rejected)
        return replace(failure, cause=_closest_cause(found, plugins))
    return ScheduleResult(_select_host(pod, snapshot, found, evaluator).name, found.evaluated_nodes)


@dataclass(slots=True)
class _FeasibleNodes:
    """The result of filtering the nodes for a pod.

    It holds the feasible nodes with their plugin results, and the rejected nodes with the reasons for
    rejecting them.
    """

    feasible: list[NodeInfo] = field(default_factory=list)
    evaluations: list[Evaluation] = field(default_factory=list)
    rejected: list[tuple[NodeInfo, FilterPlugin, Sequence[str]]] = field(default_factory=list)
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
    """Run the filter plugins on nodes until enough nodes fit the pod.

    The search begins at the node with index `start`. `evaluator` caches the results of some filters, and
    `rest` holds the remaining filters.
    """
    found = _FeasibleNodes()
    nodes = snapshot.nodes
    total = len(snapshot.nodes)
    feasible = found.feasible
    target_count = _num_feasible_nodes_to_find(total, pod)
    nominated = snapshot.nominated
    known = evaluator.evaluations
    for number in range(start, start + total):
        node = nodes[number % total]
        evaluation = known.get(node)
        if evaluation is None or evaluation[0] != node.version:
            evaluation = evaluator.evaluate(node)
        rejection = evaluation[1]
        if rejection is None:
            rejection = (_run_filters(node, rest) if rest else None) or (
                _run_filters_with_nominated_pods(pod, node, checks, snapshot) if nominated else None
            )
        if rejection is not None:
            found.rejected.append((node, *rejection))
            continue
        feasible.append(node)
        found.evaluations.append(evaluation)
        if len(feasible) >= target_count:
            break
    found.evaluated_nodes = number - start + 1
    return found


def run_pre_filters(pod: PodInfo, snapshot: Snapshot, plugins: Plugins) -> NodeFilters | Unschedulable:
    """Run the PreFilter of each filter plugin for a pod.

    Args:
        pod: The pod to schedule.
        snapshot: The current cluster state.
        plugins: The plugins to run.

    Returns:
        The filters to run on each node, or Unschedulable if no node can be feasible.
    """
    checks: list[tuple[FilterPlugin, NodeFilter]] = []
    for plugin in plugins.filters:
        node_filter = plugin.make(pod, snapshot)
        if isinstance(node_filter, PreFilterRejected):
            head = f"0/{len(snapshot.nodes)} nodes are available"
            final = f"{head}: {len(snapshot.nodes)} {PREEMPTION_NOT_HELPFUL}."
            message = f"{head}: {node_filter.reason}."
            return Unschedulable(message, frozenset({plugin.name}), preemption=final, cause=node_filter.cause)
        if node_filter is not None:
            checks.append((plugin, node_filter))
    return checks


def run_filters(
    pod: PodInfo, node: NodeInfo, checks: NodeFilters, snapshot: Snapshot
) -> tuple[FilterPlugin, Sequence[str]] | None:
    """Check whether a pod fits on a node.

    The check runs both with and without the other pods that preemption has nominated to that node.

    Args:
        pod: The pod to schedule.
        node: The node to check.
        checks: The filters from `run_pre_filters`.
        snapshot: The cluster state, which provides the nominated pods.

    Returns:
        The first filter that rejects the node and its reasons, or None if the pod fits.
    """
    return _run_filters_with_nominated_pods(pod, node, checks, snapshot) or _run_filters(node, checks)


def _run_filters_with_nominated_pods(
    pod: PodInfo, node: NodeInfo, checks: NodeFilters, snapshot: Snapshot
) -> tuple[FilterPlugin, Sequence[str]] | None:
    """Run the filters as if the pods nominated to the node were already running on it."""
    # Resources freed by preemption stay reserved for the preempting pods until they are bound.
    nominated_pods = _nominated_pods(pod, node, snapshot) if snapshot.nominated else None
    return _run_filters(node.with_changes(added=nominated_pods), checks) if nominated_pods else None


def _run_filters(node: NodeInfo, checks: NodeFilters) -> tuple[FilterPlugin, Sequence[str]] | None:
    for plugin, check in checks:
        if reasons := check(node):
            return plugin, reasons
    return None


def _nominated_pods(pod: PodInfo, node: NodeInfo, snapshot: Snapshot) -> list[PodInfo]:
    nominated_pods = snapshot.nominated.get(node.name, ())
    return [other for other in nominated_pods if other.uid != pod.uid and other.priority >= pod.priority]


def _nominated_node(pod: PodInfo, snapshot: Snapshot, checks: NodeFilters) -> NodeInfo | None:
    """Return the node nominated for the pod by an earlier preemption or a rollout, if the pod fits now."""
    name = pod.pod.status.nominated_node_name or pod.pod.metadata.annotations.get(PREVIOUS_NODE_ANNOTATION)
    if not name:
        return None
    node = next((node for node in snapshot.nodes if node.name == name), None)
    return node if node is not None and run_filters(pod, node, checks, snapshot) is None else None


def _node_with_download(
    pod: PodInfo, snapshot: Snapshot, checks: NodeFilters
) -> ScheduleResult | Unschedulable | None:
    """Select a node that has downloaded the pod's images for an update, or wait until it has room."""
    downloads = snapshot.downloads.nodes_for(pod.pod)
    if not downloads:
        return None
    nodes = {node.name: node for node in snapshot.nodes}
    places = [(nodes[name], nodes[name].pods.get(uid)) for uid, name in downloads.items() if name in nodes]
    waiting = None
    # A node whose old pod is gone comes first, which keeps the pods spread as they were.
    for node, old in sorted(places, key=lambda place: place[1] is not None):
        rejection = run_filters(pod, node, checks, snapshot)
        if rejection is None:
            return ScheduleResult(node.name, 0)
        if old is None or not old.pod.metadata.deletion_timestamp or outage_of(node.node):
            continue
        if run_filters(pod, node.with_changes(removed=(old.uid,)), checks, snapshot) is None:
            message = f"Node {node.name} has the images, and its pod {old.pod.metadata.name} is terminating."
            waiting = Unschedulable(message, frozenset({rejection[0].name}))
    return waiting


def _unschedulable(
    pod: PodInfo, total: int, refused: Sequence[tuple[NodeInfo, FilterPlugin, Sequence[str]]]
) -> Unschedulable:
    head = f"0/{total} nodes are available"
    reasons = Counter(reason for _, _, node_reasons in refused for reason in node_reasons)
    text = f"{head}: {_join_reasons(reasons)}."
    rejecting_plugins = frozenset(plugin.name for _, plugin, _ in refused)
    if pod.pod.spec.preemption_policy == "Never":
        return Unschedulable(
            text, rejecting_plugins, preemption="not eligible due to preemptionPolicy=Never."
        )
    candidates = tuple(
        node for node, plugin, node_reasons in refused if not _is_unresolvable(plugin, node_reasons)
    )
    outcomes = {PREEMPTION_NOT_HELPFUL: total - len(candidates), NO_VICTIMS_FOUND: len(candidates)}
    preemption = Counter({reason_text: count for reason_text, count in outcomes.items() if count})
    return Unschedulable(text, rejecting_plugins, candidates, f"{head}: {_join_reasons(preemption)}.")


def _closest_cause(found: _FeasibleNodes, plugins: Plugins) -> str:
    """Return the cause for the node that passed the most filters, among those that suit the pod."""
    order = {plugin.name: position for position, plugin in enumerate(plugins.filters)}
    ranked = []
    for node, plugin, reasons in found.rejected:
        causes = [reason.cause if isinstance(reason, Reason) else "" for reason in reasons]
        # A node that has not reported yet only seems to lack resources and features.
        if all(causes) and node.node.status.allocatable:
            ranked.append((-order[plugin.name], _is_unresolvable(plugin, reasons), min(causes)))
    return min(ranked)[-1] if ranked else ""


def _is_unresolvable(plugin: FilterPlugin, reasons: Sequence[str]) -> bool:
    return plugin.unresolvable or any(isinstance(reason, UnschedulableAndUnresolvable) for reason in reasons)


def _select_host(
    pod: PodInfo, snapshot: Snapshot, found: _FeasibleNodes, evaluator: NodeEvaluator
) -> NodeInfo:
    nodes = found.feasible
    if len(nodes) == 1:
        return nodes[0]
    totals = [evaluation[2] for evaluation in found.evaluations]
    for number, plugin in enumerate(evaluator.relative):
        _add_scores(totals, [evaluation[3][number] for evaluation in found.evaluations], plugin)
    for plugin in evaluator.uncached.scores:
        measure = plugin.make(pod, snapshot)
        if measure is not None:
            _add_scores(totals, [measure(node) for node in nodes], plugin)
    most = max(totals)
    best = (node for node, points in zip(nodes, totals, strict=True) if points == most)
    return max(best, key=lambda node: (-len(node.pods), node.name))


def _add_scores(totals: list[float], measures: Sequence[float], plugin: ScorePlugin) -> None:
    """Normalize one plugin's score for each node, and add it to that node's total score."""
    low = min(measures)
    high = max(measures)
    if plugin.normalization is ScoreNormalization.NONE:
        low = 0.0
        scale = plugin.weight
    elif low == high:
        return
    else:
        scale = plugin.weight * MAX_NODE_SCORE / (high - low)
        if plugin.normalization is ScoreNormalization.LOW:
            low = high
            scale = -scale
    for number, measure in enumerate(measures):
        totals[number] += (measure - low) * scale


def _num_feasible_nodes_to_find(total: int, pod: PodInfo) -> int:
    """Return how many feasible nodes to find before scoring, using kube-scheduler's formula.

    For a pod without affinity or spread constraints, the result is at most MIN_FEASIBLE_NODES.
    """
    if total <= MIN_FEASIBLE_NODES or not (pod.pod.spec.affinity or pod.pod.spec.topology_spread_constraints):
        return min(total, MIN_FEASIBLE_NODES)
    return max(MIN_FEASIBLE_NODES, total * max(50 - total // 125, 5) // 100)


def _join_reasons(reasons: Counter[str]) -> str:
    return ", ".join(sorted(f"{count} {reason}" for reason, count in reasons.items()))
