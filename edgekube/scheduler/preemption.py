"""Preemption: which pods of lower priority to evict so that a pod fits (kube-scheduler's DefaultPreemption). Pure."""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass

from edgekube.api.helpers.selectors import matches
from edgekube.api.resource import Key, key_of
from edgekube.api.types import policy_v1
from edgekube.lib.clock import parse_time
from edgekube.scheduler.node_info import NodeInfo, PodInfo, Snapshot
from edgekube.scheduler.plugins import Plugins
from edgekube.scheduler.schedule_pod import NodeFilters, Unschedulable, run_filters, run_pre_filters

MIN_CANDIDATES = 100
CANDIDATE_SHARE = 10
"""The search ends after this many nodes, or after this share (1/n) of a larger cluster."""
MAX_MATCHES = 3_000_000
"""It also ends after so many tries of a term on a pod: affinity and spreading look at all pods for each victim."""
_BIAS = 2**31
"""Added to each victim's priority so that sums grow with every victim, even one of negative priority."""
TERMINATING_VICTIMS = "not eligible due to a terminating pod on the nominated node."


@dataclass(frozen=True, slots=True)
class Preemption:
    """Evict `victims` from `node`; `budget_violations` of them violate a PodDisruptionBudget."""

    node: str
    victims: tuple[PodInfo, ...]
    budget_violations: int


def has_terminating_victims(pod: PodInfo, snapshot: Snapshot) -> bool:
    """Tell whether pods evicted for this one are still terminating."""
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
    """Return the least disruptive preemption that lets `pod` run on one of `candidates`; None when nothing helps."""
    budgets = tuple(budgets)
    found = []
    limit = max(MIN_CANDIDATES, len(snapshot.nodes) // CANDIDATE_SHARE)
    checks = run_pre_filters(pod, snapshot, plugins)
    if isinstance(checks, Unschedulable):
        return None
    trial = _DryRun(
        pod, snapshot, plugins, checks, recounts=MAX_MATCHES // _matches_of_recount(pod, snapshot)
    )
    for node in candidates:
        harm = _select_victims_on_node(trial, node, budgets)
        if trial.recounts < 0:
            break
        if harm is not None:
            found.append(harm)
            if len(found) >= limit:
                break
    return min(found, key=_by_disruption, default=None)


def _matches_of_recount(pod: PodInfo, snapshot: Snapshot) -> int:
    spec = pod.pod.spec
    near = spec.affinity.pod_affinity if spec.affinity else None
    terms = len(pod.anti_affinity) + len(spec.topology_spread_constraints)
    terms += len(near.required_during_scheduling_ignored_during_execution) if near else 0
    others = sum(len(other.anti_affinity) for _, other in snapshot.pods_with_anti_affinity())
    return 1 + others + terms * sum(1 + len(node.pods) for node in snapshot.nodes)


@dataclass(slots=True)
class _DryRun:
    """Runs the filters against a node without its victims."""

    pod: PodInfo
    snapshot: Snapshot
    plugins: Plugins
    checks: NodeFilters
    recounts: int
    """How often it may yet look at the whole cluster; once that is negative, its answers are void."""

    def fits(self, node: NodeInfo) -> bool:
        checks = self.checks
        if any(row.cluster_wide for row, _ in checks):
            local = [(row, check) for row, check in checks if not row.cluster_wide]
            if run_filters(self.pod, node, local, self.snapshot) is not None:
                return False
            self.recounts -= 1
            if self.recounts < 0:
                return False
            crowd = self.snapshot.replace_node(node)
            anew = run_pre_filters(
                self.pod, crowd, Plugins([row for row in self.plugins.filters if row.cluster_wide], ())
            )
            if isinstance(anew, Unschedulable):
                return False
            checks = anew
        return run_filters(self.pod, node, checks, self.snapshot) is None


def _select_victims_on_node(
    trial: _DryRun, node: NodeInfo, budgets: Sequence[policy_v1.PodDisruptionBudget]
) -> Preemption | None:
    lesser = [other for other in node.pods.values() if other.priority < trial.pod.priority]
    if not lesser:
        return None
    left = node.with_changes(removed=[other.uid for other in lesser])
    if not trial.fits(left):
        return None
    lesser.sort(key=_by_importance)
    guarded = _pods_violating_budgets(lesser, budgets)
    victims: list[PodInfo] = []
    broken = 0
    # Reprieve as many pods as fit again: first those whose eviction violates a budget, then by importance.
    for other in sorted(lesser, key=lambda pod: pod.uid not in guarded):
        spared = left.with_changes(added=[other])
        if trial.fits(spared):
            left = spared
        else:
            victims.append(other)
            broken += other.uid in guarded
    return Preemption(node.name, tuple(sorted(victims, key=_by_importance)), broken) if victims else None


def _pods_violating_budgets(
    pods: Iterable[PodInfo], budgets: Sequence[policy_v1.PodDisruptionBudget]
) -> frozenset[str]:
    """Return the uids of pods whose eviction violates a budget; `pods` are evicted in this order."""
    allowed: dict[Key, int] = {
        key_of(budget): (budget.status.disruptions_allowed or 0) if budget.status else 0 for budget in budgets
    }
    by_key: Mapping[Key, policy_v1.PodDisruptionBudget] = {key_of(budget): budget for budget in budgets}
    guarded = set()
    for pod in pods:
        for key, budget in by_key.items():
            disrupted = budget.status.disrupted_pods if budget.status else {}
            if key.namespace != pod.key.namespace or pod.key.name in disrupted:
                continue
            if budget.spec is None or not matches(budget.spec.selector, pod.labels):
                continue
            allowed[key] -= 1
            if allowed[key] < 0:
                guarded.add(pod.uid)
    return frozenset(guarded)


def _by_importance(pod: PodInfo) -> tuple[int, float]:
    """Sort key: the highest priority first, then the longest running."""
    return -pod.priority, _since(pod)


def _since(pod: PodInfo) -> float:
    return parse_time(pod.pod.status.start_time or pod.pod.metadata.creation_timestamp)


def _by_disruption(choice: Preemption) -> tuple[float, ...]:
    """Sort key: fewest budget violations, then the lowest priorities, then the fewest victims."""
    highest = max(victim.priority for victim in choice.victims)
    oldest = min(_since(victim) for victim in choice.victims if victim.priority == highest)
    return (
        choice.budget_violations,
        highest,
        sum(victim.priority + _BIAS for victim in choice.victims),
        len(choice.victims),
        -oldest,
    )
