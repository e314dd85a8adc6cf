"""Warns about deprecated node labels."""

from collections.abc import Iterable, Iterator, Mapping
from typing import Any

LABELS: Mapping[str, str] = {
    "beta.kubernetes.io/arch": 'deprecated since v1.14; use "kubernetes.io/arch" instead',
    "beta.kubernetes.io/os": 'deprecated since v1.14; use "kubernetes.io/os" instead',
    "failure-domain.beta.kubernetes.io/region": (
        'deprecated since v1.17; use "topology.kubernetes.io/region" instead'
    ),
    "failure-domain.beta.kubernetes.io/zone": (
        'deprecated since v1.17; use "topology.kubernetes.io/zone" instead'
    ),
    "beta.kubernetes.io/instance-type": (
        'deprecated since v1.17; use "node.kubernetes.io/instance-type" instead'
    ),
    "node-role.kubernetes.io/master": 'use "node-role.kubernetes.io/control-plane" instead',
}


def in_terms(terms: Iterable[dict[str, Any]], path: str) -> Iterator[str]:
    """Yield a warning for each deprecated label in a list of node selector terms.

    Args:
        path: The field path of a term, with a `{}` placeholder for its index.
    """
    for number, term in enumerate(terms):
        for index, expression in enumerate(term.get("matchExpressions") or ()):
            if expression.get("key") in LABELS:
                field_path = f"{path.format(number)}.matchExpressions[{index}].key"
                yield f"{field_path}: {expression['key']} is {LABELS[expression['key']]}"
