"""Pod affinity and anti-affinity, as filter and as score (core/v1 PodAffinityTerm)."""

from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence

from edgekube.api.helpers.selectors import matches
from edgekube.api.types import core_v1
from edgekube.scheduler.filters import FITS, NodeFilter, UnschedulableAndUnresolvable
from edgekube.scheduler.node_info import NodeInfo, PodInfo, Snapshot

Term = core_v1.PodAffinityTerm
_AFFINITY = (UnschedulableAndUnresolvable("node(s) didn't match pod affinity rules"),)
_ANTI = ("node(s) didn't match pod anti-affinity rules",)
_EXISTING = ("node(s) didn't satisfy existing pods anti-affinity rules",)


def inter_pod_affinity(pod: PodInfo, snapshot: Snapshot) -> NodeFilter | None:
    """Accept only nodes that satisfy pod affinity, pod anti-affinity and the anti-affinity of existing pods."""
    affinity = pod.pod.spec.affinity
    near = affinity.pod_affinity if affinity else None
    wanted = near.required_during_scheduling_ignored_during_execution if near else ()
    existing = _domains_refusing(pod, snapshot)
    if not (wanted or pod.anti_affinity or existing):
        return None
    together = [(term.topology_key, _domains(term, pod, snapshot)) for term in wanted]
    # The first pod of a group whose affinity matches its own labels may run anywhere.
    first = not any(domains for _, domains in together) and all(
        matches_affinity_term(term, pod, pod.key.namespace, snapshot) for term in wanted
    )
    apart = [(term.topology_key, _domains(term, pod, snapshot)) for term in pod.anti_affinity]

    def check(node: NodeInfo) -> Sequence[str]:
        labels = node.labels
        for key, domains in together:
            if key not in labels or not (first or labels[key] in domains):
                return _AFFINITY
        if any(labels.get(key) in domains for key, domains in apart):
            return _ANTI
        return _EXISTING if any(labels.get(key) == value for key, value in existing) else FITS

    return check


def inter_pod_affinity_score(pod: PodInfo, snapshot: Snapshot) -> Callable[[NodeInfo], float] | None:
    """Sum the weights of the preferred terms that the node satisfies."""
    terms = list(_preferences(pod))
    if not terms:
        return None
    sums = [(term.topology_key, weight, _domains(term, pod, snapshot)) for weight, term in terms]

    def score(node: NodeInfo) -> float:
        return sum(weight * domains[node.labels[key]] for key, weight, domains in sums if key in node.labels)

    return score


def matches_affinity_term(term: Term, other: PodInfo, home: str, snapshot: Snapshot) -> bool:
    """Tell whether `other` matches an affinity term of a pod in the namespace `home`."""
    if not _namespace_fits(term, other.key.namespace, home, snapshot):
        return False
    return matches(term.label_selector, other.labels)


def _namespace_fits(term: Term, namespace: str, home: str, snapshot: Snapshot) -> bool:
    if not term.namespaces and term.namespace_selector is None:
        return namespace == home
    if namespace in term.namespaces:
        return True
    return matches(term.namespace_selector, snapshot.namespaces.get(namespace, {}))


def _domains(term: Term, pod: PodInfo, snapshot: Snapshot) -> Counter[str]:
    """Count the pods that match a term of `pod`, by topology domain."""
    selector = term.label_selector
    home = pod.key.namespace
    counts: Counter[str] = Counter()
    for node in snapshot.nodes:
        domain = node.labels.get(term.topology_key)
        if domain is None:
            continue
        found = sum(
            1
            for other in node.pods.values()
            if matches(selector, other.labels) and _namespace_fits(term, other.key.namespace, home, snapshot)
        )
        if found:
            counts[domain] += found
    return counts


def _domains_refusing(pod: PodInfo, snapshot: Snapshot) -> set[tuple[str, str]]:
    """Return the topology domains from which existing pods' anti-affinity bars this pod."""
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
