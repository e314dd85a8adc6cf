"""Implement pod affinity and anti-affinity as a filter and a score plugin.

The rules follow PodAffinityTerm in core/v1.
"""

from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence

from edgekube.api.helpers.selectors import matches
from edgekube.api.types import core_v1
from edgekube.server.scheduler.filters import FITS, NodeFilter, Reason, UnschedulableAndUnresolvable
from edgekube.server.scheduler.node_info import NodeInfo, PodInfo, Snapshot

Term = core_v1.PodAffinityTerm
_AFFINITY = (
    UnschedulableAndUnresolvable("node(s) didn't match pod affinity rules", "PodAffinityUnsatisfied"),
)
_ANTI = (Reason("node(s) didn't match pod anti-affinity rules", "PodAntiAffinityConflict"),)
_EXISTING = (Reason("node(s) didn't satisfy existing pods anti-affinity rules", "PodAntiAffinityConflict"),)


def inter_pod_affinity(pod: PodInfo, snapshot: Snapshot) -> NodeFilter | None:
    """Accept only nodes that satisfy the required pod affinity and anti-affinity terms.

    This includes the anti-affinity of pods that are already running.
    """
    affinity = pod.pod.spec.affinity
    pod_affinity = affinity.pod_affinity if affinity else None
    required = pod_affinity.required_during_scheduling_ignored_during_execution if pod_affinity else ()
    existing = _domains_refusing(pod, snapshot)
    if not (required or pod.anti_affinity or existing):
        return None
    affinity_domains = [(term.topology_key, _domains(term, pod, snapshot)) for term in required]
    # The first pod of a group whose affinity matches its own labels may run anywhere.
    is_first_pod = not any(domains for _, domains in affinity_domains) and all(
        matches_affinity_term(term, pod, pod.key.namespace, snapshot) for term in required
    )
    anti_affinity_domains = [(term.topology_key, _domains(term, pod, snapshot)) for term in pod.anti_affinity]

    def check(node: NodeInfo) -> Sequence[str]:
        labels = node.labels
        for key, domains in affinity_domains:
            if key not in labels or not (is_first_pod or labels[key] in domains):
                return _AFFINITY
        if any(labels.get(key) in domains for key, domains in anti_affinity_domains):
            return _ANTI
        return _EXISTING if any(labels.get(key) == value for key, value in existing) else FITS

    return check


def inter_pod_affinity_score(pod: PodInfo, snapshot: Snapshot) -> Callable[[NodeInfo], float] | None:
    """Score a node by summing the weights of the preferred affinity terms that it satisfies."""
    terms = list(_preferences(pod))
    if not terms:
        return None
    sums = [(term.topology_key, weight, _domains(term, pod, snapshot)) for weight, term in terms]

    def score(node: NodeInfo) -> float:
        return sum(weight * domains[node.labels[key]] for key, weight, domains in sums if key in node.labels)

    return score


def matches_affinity_term(term: Term, other: PodInfo, own_namespace: str, snapshot: Snapshot) -> bool:
    """Return True if a pod matches another pod's affinity term.

    Args:
        term: The affinity term.
        other: The pod to test against the term.
        own_namespace: The namespace of the pod that the term belongs to.
        snapshot: The cluster state, which provides the labels of namespaces.
    """
    if not _namespace_fits(term, other.key.namespace, own_namespace, snapshot):
        return False
    return matches(term.label_selector, other.labels)


def _namespace_fits(term: Term, namespace: str, own_namespace: str, snapshot: Snapshot) -> bool:
    if not term.namespaces and term.namespace_selector is None:
        return namespace == own_namespace
    if namespace in term.namespaces:
        return True
    return matches(term.namespace_selector, snapshot.namespaces.get(namespace, {}))


def _domains(term: Term, pod: PodInfo, snapshot: Snapshot) -> Counter[str]:
    """Count the pods that match an affinity term of `pod`, by topology domain."""
    selector = term.label_selector
    own_namespace = pod.key.namespace
    counts: Counter[str] = Counter()
    for node in snapshot.nodes:
        domain = node.labels.get(term.topology_key)
        if domain is None:
            continue
        found = sum(
            1
            for other in node.pods.values()
            if matches(selector, other.labels)
            and _namespace_fits(term, other.key.namespace, own_namespace, snapshot)
        )
        if found:
            counts[domain] += found
    return counts


def _domains_refusing(pod: PodInfo, snapshot: Snapshot) -> set[tuple[str, str]]:
    """Return the topology domains where the anti-affinity of existing pods excludes this pod."""
    return {
        (term.topology_key, node.labels[term.topology_key])
        for node, other in snapshot.pods_with_anti_affinity()
        for term in other.anti_affinity
        if term.topology_key in node.labels
        and matches_affinity_term(term, pod, other.key.namespace, snapshot)
    }


def _preferences(pod: PodInfo) -> Iterator[tuple[int, Term]]:
    affinity = pod.pod.spec.affinity
    if affinity is None:
        return
    if affinity.pod_affinity is not None:
        yield from _weighted(affinity.pod_affinity.preferred_during_scheduling_ignored_during_execution, 1)
    if affinity.pod_anti_affinity is not None:
        yield from _weighted(
            affinity.pod_anti_affinity.preferred_during_scheduling_ignored_during_execution, -1
        )


def _weighted(terms: Iterable[core_v1.WeightedPodAffinityTerm], sign: int) -> Iterator[tuple[int, Term]]:
    for weighted in terms:
        yield sign * weighted.weight, weighted.pod_affinity_term
