"""Label selectors over typed objects (metav1.LabelSelector)."""

from collections.abc import Mapping

from edgekube.api.selector_operators import expression_matches
from edgekube.api.types import meta_v1

Labels = Mapping[str, str]


def matches(selector: meta_v1.LabelSelector | None, labels: Labels) -> bool:
    """Tell whether `labels` satisfy `selector`; an empty selector matches all, None nothing."""
    if selector is None or not has_labels(selector.match_labels, labels):
        return False
    return not selector.match_expressions or all(
        expression_matches(want.operator, want.values, label=labels.get(want.key))
        for want in selector.match_expressions
    )


def has_labels(wanted: Labels, labels: Labels) -> bool:
    """Tell whether `labels` have every pair of `wanted`."""
    return wanted.items() <= labels.items()


def is_empty(selector: meta_v1.LabelSelector) -> bool:
    """Tell whether `selector` has no requirements, and so matches everything."""
    return not (selector.match_labels or selector.match_expressions)
