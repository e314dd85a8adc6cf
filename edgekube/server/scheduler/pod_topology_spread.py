"""Implement the PodTopologySpread plugin (KEP-895).

The filter enforces DoNotSchedule constraints. The score handles ScheduleAnyway constraints. If a pod has no
constraints, the score spreads the pods of its controller across nodes.
"""

from collections import Counter
from collections.abc import Callable, Mapping, Sequence

from edgekube.api.helpers.node_affinity import matches_node
from edgekube.api.helpers.selectors import matches
from edgekube.api.helpers.taints import NO_EXECUTE, NO_SCHEDULE, find_untolerated_taint
from edgekube.api.types import core_v1
from edgekube.server.scheduler.filters import FITS, NodeFilter, Reason, UnschedulableAndUnresolvable
from edgekube.server.scheduler.node_info import NodeInfo, PodInfo, Snapshot

Constraint = core_v1.TopologySpreadConstraint
_SKEW = (Reason("node(s) didn't match pod topology spread constraints", "TopologySpreadUnsatisfied"),)
_LABEL = (
    UnschedulableAndUnresolvable(
        "node(s) didn't match pod topology spread constraints (missing required label)",
        "TopologyLabelMissing",
    ),
)


def topology_spread(pod: PodInfo, snapshot: Snapshot) -> NodeFilter | None:
    """Accept only nodes on which the pod keeps its topology spread constraints within maxSkew."""
    constraints = _constraints_with_action(pod, "DoNotSchedule")
    if not constraints:
        return None
    rules = [_rule(constraint, pod, snapshot) for constraint in constraints]

    def check(node: NodeInfo) -> Sequence[str]:
        for constraint, counts, floor, own in rules:
            domain = node.labels.get(constraint.topology_key)
            if domain is None:
                return _LABEL
            if counts.get(domain, 0) + own - floor > constraint.max_skew:
                return _SKEW
        return FITS

    return check


def spread_score(pod: PodInfo, snapshot: Snapshot) -> Callable[[NodeInfo], float] | None:
    """Score a node by the pods in its topology domain that match the pod's spread constraints.

    The score is the number of such pods, summed over the ScheduleAnyway constraints. For a pod without any
    spread constraints, it is the number of pods on the node that have the same owner. Lower is better.
    """
    soft = _constraints_with_action(pod, "ScheduleAnyway")
    if soft:
        counted = [(c.topology_key, _counts(c, pod, snapshot)) for c in soft]
        return lambda node: sum(counts.get(node.labels.get(key, ""), 0) for key, counts in counted)
    if pod.pod.spec.topology_spread_constraints or not pod.owner:
        return None
    return lambda node: node.owners.get(pod.owner, 0)


def _constraints_with_action(pod: PodInfo, action: str) -> list[Constraint]:
    return [c for c in pod.pod.spec.topology_spread_constraints if c.when_unsatisfiable == action]


def _rule(
    constraint: Constraint, pod: PodInfo, snapshot: Snapshot
) -> tuple[Constraint, Mapping[str, int], int, int]:
    """Compute the inputs of the skew check for one topology spread constraint.

    Returns:
        A tuple of the constraint, the number of matching pods in each topology domain, the smallest of those
        numbers, and 1 or 0 for whether `pod` itself matches the constraint's selector. The smallest number is
        replaced with 0 if there are fewer domains than `minDomains`.
    """
    counts = _counts(constraint, pod, snapshot)
    few = len(counts) < (constraint.min_domains or 1)
    floor = 0 if few else min(counts.values(), default=0)
    return constraint, counts, floor, int(matches(constraint.label_selector, pod.labels))


def _counts(constraint: Constraint, pod: PodInfo, snapshot: Snapshot) -> Mapping[str, int]:
    """Count the pods that match a topology spread constraint in each topology domain.

    Only nodes that are eligible under the constraint count. Domains without matching pods are included with
    0.
    """
    selector = constraint.label_selector
    counts: Counter[str] = Counter()
    for node in snapshot.nodes:
        domain = node.labels.get(constraint.topology_key)
        if domain is None or not _eligible(constraint, pod, node):
            continue
        counts[domain] += sum(
            1
            for other in node.pods.values()
            if other.key.namespace == pod.key.namespace
            and not other.pod.metadata.deletion_timestamp
            and matches(selector, other.labels)
        )
    return counts


def _eligible(constraint: Constraint, pod: PodInfo, node: NodeInfo) -> bool:
    spec = pod.pod.spec
    if constraint.node_affinity_policy != "Ignore" and not matches_node(spec, node.name, node.labels):
        return False
    if constraint.node_taints_policy != "Honor":
        return True
    return find_untolerated_taint(node.node.spec.taints, spec.tolerations, (NO_SCHEDULE, NO_EXECUTE)) is None
