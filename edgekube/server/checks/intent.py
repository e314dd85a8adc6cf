"""Weighs the evidence that a state is a mistake. The functions in this module do no I/O."""

import re
from collections.abc import Mapping

from edgekube.api.resource import Object


def is_generated(obj: Object) -> bool:
    """Return whether a chart or an operator created an object, which may then belong to an optional part."""
    meta = obj.metadata
    return bool(meta.owner_references or meta.labels.keys() & {"app.kubernetes.io/managed-by", "heritage"})


def is_typo(first: str, second: str) -> bool:
    """Return whether two names differ by one edit. Pairs like db-0 and db-1, or http and https, do not."""
    if re.sub(r"\d|s$", "", first) == re.sub(r"\d|s$", "", second):
        return False
    same = next((n for n, (a, b) in enumerate(zip(f"{first}<", f"{second}>", strict=False)) if a != b), 0)
    left, right = first[same:], second[same:]
    return left[1:] in {right, right[1:]} or left in {right[1:], right[1::-1] + right[2:]}


def nearly_has_labels(required: Mapping[str, str], labels: Mapping[str, str]) -> bool:
    """Return whether labels would match if one typing error were corrected."""
    missing = ["=".join(pair) for pair in required.items() - labels.items()]
    return len(missing) == 1 and any(is_typo(missing[0], "=".join(pair)) for pair in labels.items())
