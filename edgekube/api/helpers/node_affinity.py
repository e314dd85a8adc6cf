"""Match nodes by a pod's nodeSelector and required node affinity (component-helpers: nodeaffinity)."""

from collections.abc import Mapping

from edgekube.api.selector_operators import expression_matches
from edgekube.api.types import core_v1


def has_required_nodes(spec: core_v1.PodSpec) -> bool:
    """Return whether a pod has a node selector or a required node affinity."""
    return bool(spec.node_selector) or required_node_affinity(spec) is not None


def matches_node(spec: core_v1.PodSpec, name: str, labels: Mapping[str, str]) -> bool:
    """Return whether a pod's node selector and required node affinity allow a node.

    Args:
        spec: The spec of the pod.
        name: The name of the node.
        labels: The labels of the node.
    """
    if any(labels.get(key) != expected for key, expected in spec.node_selector.items()):
        return False
    required = required_node_affinity(spec)
    return required is None or matches_node_selector(required, name, labels)


def matches_node_selector(selector: core_v1.NodeSelector, name: str, labels: Mapping[str, str]) -> bool:
    """Return whether any term of a NodeSelector matches a node.

    Args:
        selector: The selector. Its terms are alternatives.
        name: The name of the node.
        labels: The labels of the node.
    """
    return any(matches_term(term, name, labels) for term in selector.node_selector_terms)


def matches_term(term: core_v1.NodeSelectorTerm, name: str, labels: Mapping[str, str]) -> bool:
    """Return whether a node meets all requirements of a NodeSelectorTerm.

    Args:
        term: The term. An empty term matches no node.
        name: The name of the node.
        labels: The labels of the node.
    """
    if not (term.match_expressions or term.match_fields):
        return False
    return all(
        _matches_requirement(requirement, labels.get(requirement.key))
        for requirement in term.match_expressions
    ) and all(
        _matches_requirement(requirement, name if requirement.key == "metadata.name" else None)
        for requirement in term.match_fields
    )


def required_node_affinity(spec: core_v1.PodSpec) -> core_v1.NodeSelector | None:
    """Return a pod's required node affinity, or None if it has none."""
    affinity = spec.affinity.node_affinity if spec.affinity else None
    return affinity.required_during_scheduling_ignored_during_execution if affinity else None


def _matches_requirement(requirement: core_v1.NodeSelectorRequirement, value: str | None) -> bool:
    return expression_matches(requirement.operator, requirement.values, label=value)
