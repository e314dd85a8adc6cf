"""Match nodes by a pod's nodeSelector and required node affinity (component-helpers: nodeaffinity)."""

from collections.abc import Mapping

from edgekube.api.selector_operators import expression_matches
from edgekube.api.types import core_v1


def has_required_nodes(spec: core_v1.PodSpec) -> bool:
    """Tell whether the pod has a nodeSelector or a required node affinity."""
    return bool(spec.node_selector) or required_node_affinity(spec) is not None


def matches_node(spec: core_v1.PodSpec, name: str, labels: Mapping[str, str]) -> bool:
    """Tell whether nodeSelector and required node affinity allow the node `name`."""
    if any(labels.get(key) != wanted for key, wanted in spec.node_selector.items()):
        return False
    required = required_node_affinity(spec)
    return required is None or matches_node_selector(required, name, labels)


def matches_node_selector(selector: core_v1.NodeSelector, name: str, labels: Mapping[str, str]) -> bool:
    """Tell whether any term matches the node `name`."""
    return any(matches_term(term, name, labels) for term in selector.node_selector_terms)


def matches_term(term: core_v1.NodeSelectorTerm, name: str, labels: Mapping[str, str]) -> bool:
    """Tell whether all requirements of a term hold; an empty term matches nothing."""
    if not (term.match_expressions or term.match_fields):
        return False
    return all(_holds(want, labels.get(want.key)) for want in term.match_expressions) and all(
        _holds(want, name if want.key == "metadata.name" else None) for want in term.match_fields
    )


def required_node_affinity(spec: core_v1.PodSpec) -> core_v1.NodeSelector | None:
    """Return requiredDuringSchedulingIgnoredDuringExecution of the pod's node affinity."""
    affinity = spec.affinity.node_affinity if spec.affinity else None
    return affinity.required_during_scheduling_ignored_during_execution if affinity else None


def _holds(want: core_v1.NodeSelectorRequirement, have: str | None) -> bool:
    return expression_matches(want.operator, want.values, label=have)
