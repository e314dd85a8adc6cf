"""Matches labels against typed label selectors (metav1.LabelSelector)."""

from collections.abc import Mapping

from edgekube.api.selector_operators import expression_matches
from edgekube.api.types import meta_v1

Labels = Mapping[str, str]


def matches(selector: meta_v1.LabelSelector | None, labels: Labels) -> bool:
    """Return whether labels match a selector.

    An empty selector matches everything, and None matches nothing.
    """
    if selector is None or not has_labels(selector.match_labels, labels):
        return False
    return not selector.match_expressions or all(
        expression_matches(requirement.operator, requirement.values, label=labels.get(requirement.key))
        for requirement in selector.match_expressions
    )


def has_labels(required: Labels, labels: Labels) -> bool:
    """Return whether `labels` contains every key and value of `required`."""
    return required.items() <= labels.items()


def is_empty(selector: meta_v1.LabelSelector) -> bool:
    """Return whether a selector has no requirements and therefore matches everything."""
    return not (selector.match_labels or selector.match_expressions)
