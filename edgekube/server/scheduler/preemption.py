"""Choose the lower-priority pods to evict so that a pod fits on a node.

This follows kube-scheduler's DefaultPreemption plugin. The functions in this module do no I/O.
"""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass

from edgekube.api.helpers.selectors import matches
from edgekube.api.resource import Key, key_of
from edgekube.api.types import policy_v1
from edgekube.lib.clock import parse_time
from edgekube.server.scheduler.node_info import NodeInfo, PodInfo, Snapshot
from edgekube.server.scheduler.plugins import Plugins
from edgekube.server.scheduler.schedule_pod import NodeFilters, Unschedulable, run_filters, run_pre_filters

MIN_CANDIDATES = 100
"""The search stops after finding this many nodes on which preemption works."""
CANDIDATE_SHARE = 10
"""In a large cluster, the search continues until it has found 1/n of the nodes, where n is this value."""
MAX_MATCHES = 3_000_000
"""The search also stops after matching this many terms against pods.

Affinity and topology spread examine all pods again for each victim.
"""
_BIAS = 2**31
"""An offset for each victim's priority, so that even a negative priority increases the sum."""
TERMINATING_VICTIMS = "not eligible due to a terminating pod on the nominated node."


@dataclass(frozen=True, slots=True)
class Preemption:
    """A decision to evict the pods in `victims` from `node` to make room for another pod.

    `budget_violations` is the number of victims whose eviction violates a PodDisruptionBudget.
    """

    node: str
    victims: tuple[PodInfo, ...]
    budget_violations: int


def has_terminating_victims(pod: PodInfo, snapshot: Snapshot) -> bool:
    """Return True if pods that were preempted for this pod are still terminating."""
    name = pod.pod.status.nominated_node_name
    node = next((node for node in snapshot.nodes if node.name == name), None) if name else None
    return node is not None and any(
        other.priority < pod.priority and other.pod.metadata.deletion_timestamp
        for other in node.pods.values()
    )


def find_preemption(
    pod: PodInfo,
    snapshot: Snapshot,
    plugins: Plugins,
    *,
    candidates: Sequence[NodeInfo],
    budgets: Iterable[policy_v1.PodDisruptionBudget] = (),
) -> Preemption | None:
    """Find the least disruptive preemption that lets a pod run.

    Args:
        pod: The unschedulable pod.
        snapshot: The current cluster state.
        plugins: The plugins of the pod's scheduler profile.
        candidates: The nodes on which preemption might help.
        budgets: The PodDisruptionBudgets, which are respected where possible.

    Returns:
        The preemption, or None if none was found.
    """
    budgets = tuple(budgets)
    found = []
    limit = max(MIN_CANDIDATES, len(snapshot.nodes) // CANDIDATE_SHARE)
    checks = run_pre_filters(pod, snapshot, plugins)
    if isinstance(checks, Unschedulable):
        return None
    dry_run = _DryRun(
        pod, snapshot, plugins, checks, recounts=MAX_MATCHES // _matches_of_recount(pod, snapshot)
    )
    for node in candidates:
        preemption = _select_victims_on_node(dry_run, node, budgets)
        if dry_run.recounts < 0:
            break
        if preemption is not None:
            found.append(preemption)
            if len(found) >= limit:
                break
    return min(found, key=_by_disruption, default=None)


def _matches_of_recount(pod: PodInfo, snapshot: Snapshot) -> int:
    """Estimate the cost of running the PreFilter plugins that inspect the pods of all nodes.

    The cost is the number of times that an affinity term or a topology spread constraint is evaluated in one
    run for `pod`.
    """
    spec = pod.pod.spec
    pod_affinity = spec.affinity.pod_affinity if spec.affinity else None
    terms = len(pod.anti_affinity) + len(spec.topology_spread_constraints)
    terms += len(pod_affinity.required_during_scheduling_ignored_during_execution) if pod_affinity else 0
    others = sum(len(other.anti_affinity) for _, other in snapshot.pods_with_anti_affinity())
    return 1 + others + terms * sum(1 + len(node.pods) for node in snapshot.nodes)


@dataclass(slots=True)
class _DryRun:
    """Checks whether a pending pod would fit on a node after lower-priority pods are evicted."""

    pod: PodInfo
    snapshot: Snapshot
    plugins: Plugins
    checks: NodeFilters
    recounts: int
    """The remaining number of cluster-wide filter runs. Once it is negative, the results are invalid."""

    def fits(self, node: NodeInfo) -> bool:
        checks = self.checks
        if any(plugin.cluster_wide for plugin, _ in checks):
            local = [(plugin, check) for plugin, check in checks if not plugin.cluster_wide]
            if run_filters(self.pod, node, local, self.snapshot) is not None:
                return False
            self.recounts -= 1
            if self.recounts < 0:
                return False
            modified_snapshot = self.snapshot.replace_node(node)
            refreshed = run_pre_filters(
                self.pod,
                modified_snapshot,
                Plugins([plugin for plugin in self.plugins.filters if plugin.cluster_wide], ()),
            )
            if isinstance(refreshed, Unschedulable):
                return False
            checks = refreshed
        return run_filters(self.pod, node, checks, self.snapshot) is None


def _select_victims_on_node(
    dry_run: _DryRun, node: NodeInfo, budgets: Sequence[policy_v1.PodDisruptionBudget]
) -> Preemption | None:
    lower_priority = [other for other in node.pods.values() if other.priority < dry_run.pod.priority]
    if not lower_priority:
        return None
    remaining = node.with_changes(removed=[other.uid for other in lower_priority])
    if not dry_run.fits(remaining):
        return None
    lower_priority.sort(key=_by_importance)
    violating = _pods_violating_budgets(lower_priority, budgets)
    victims: list[PodInfo] = []
    violations = 0
    # Reprieve as many pods as fit again: first those whose eviction violates a budget, then by importance.
    for other in sorted(lower_priority, key=lambda pod: pod.uid not in violating):
        spared = remaining.with_changes(added=[other])
        if dry_run.fits(spared):
            remaining = spared
        else:
            victims.append(other)
            violations += other.uid in violating
    return Preemption(node.name, tuple(sorted(victims, key=_by_importance)), violations) if victims else None


def _pods_violating_budgets(
    pods: Iterable[PodInfo], budgets: Sequence[policy_v1.PodDisruptionBudget]
) -> frozenset[str]:
    """Return the UIDs of the pods whose eviction would violate a PodDisruptionBudget.

    The pods are assumed to be evicted in the given order.
    """
    allowed: dict[Key, int] = {
        key_of(budget): (budget.status.disruptions_allowed or 0) if budget.status else 0 for budget in budgets
    }
    by_key: Mapping[Key, policy_v1.PodDisruptionBudget] = {key_of(budget): budget for budget in budgets}
    violating = set()
    for pod in pods:
        for key, budget in by_key.items():
            disrupted = budget.status.disrupted_pods if budget.status else {}
            if key.namespace != pod.key.namespace or pod.key.name in disrupted:
                continue
            if budget.spec is None or not matches(budget.spec.selector, pod.labels):
                continue
            allowed[key] -= 1
            if allowed[key] < 0:
                violating.add(pod.uid)
    return frozenset(violating)


def _by_importance(pod: PodInfo) -> tuple[int, float]:
    """Return a sort key that orders pods by highest priority, then longest running time."""
    return -pod.priority, _start_time(pod)


def _start_time(pod: PodInfo) -> float:
    return parse_time(pod.pod.status.start_time or pod.pod.metadata.creation_timestamp)


def _by_disruption(choice: Preemption) -> tuple[float, ...]:
    """Return a key that sorts possible preemptions from least to most disruptive.

    The key compares PodDisruptionBudget violations, then the victims' priorities, then the number of victims.
    """
    highest = max(victim.priority for victim in choice.victims)
    oldest = min(_start_time(victim) for victim in choice.victims if victim.priority == highest)
    return (
        choice.budget_violations,
        highest,
        sum(victim.priority + _BIAS for victim in choice.victims),
        len(choice.victims),
        -oldest,
    )
