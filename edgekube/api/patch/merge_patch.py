"""Applies JSON merge patches (RFC 7386) to JSON trees."""

from typing import Any

from edgekube.api.patch.tree import clone, limit_depth


@limit_depth
def merge_patch(tree: Any, patch: Any) -> Any:
    """Apply a JSON merge patch and return the new tree.

    A null removes a field, objects are merged, and any other value replaces the old one. The result shares
    its unchanged parts with `tree`, and shares nothing with `patch`.
    """
    return _merge(tree, patch)


def _merge(tree: Any, patch: Any) -> Any:
    if not isinstance(patch, dict):
        return clone(patch)
    before = tree if isinstance(tree, dict) else {}
    merged = {name: value for name, value in before.items() if name not in patch}
    for name, value in patch.items():
        if value is not None:
            merged[name] = _merge(before.get(name), value)
    return merged
