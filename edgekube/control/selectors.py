"""Label selectors over typed objects (metav1.LabelSelector)."""

from collections.abc import Callable, Mapping, Sequence

from edgekube.api.types import meta_v1

Labels = Mapping[str, str]
_Test = Callable[[Labels, str, Sequence[str]], bool]


def _not_in(labels: Labels, key: str, values: Sequence[str]) -> bool:
    return labels.get(key) not in values


_OPERATORS: dict[str, _Test] = {
    "In": lambda labels, key, values: key in labels and labels[key] in values,
    "NotIn": _not_in,
    "Exists": lambda labels, key, _values: key in labels,
    "DoesNotExist": lambda labels, key, _values: key not in labels,
}


def matches(selector: meta_v1.LabelSelector | None, labels: Labels) -> bool:
    """Tell whether `labels` satisfy `selector`; an empty selector matches all, None nothing."""
    if selector is None or not has_labels(selector.match_labels, labels):
        return False
    return not selector.match_expressions or all(
        _OPERATORS[want.operator](labels, want.key, want.values) for want in selector.match_expressions
    )


def has_labels(wanted: Labels, labels: Labels) -> bool:
    """Tell whether `labels` have every pair of `wanted`."""
    return wanted.items() <= labels.items()


def is_empty(selector: meta_v1.LabelSelector) -> bool:
    """Tell whether `selector` has no requirements, and so matches everything."""
    return not (selector.match_labels or selector.match_expressions)
