"""Helpers that set default values in JSON objects and iterate over nested objects."""

from collections.abc import Iterable, Iterator, Mapping
from typing import Any

from edgekube.lib.json_types import JsonObject


def fill(tree: JsonObject, values: Mapping[str, Any]) -> None:
    """Set each field in `values` that is missing from `tree`.

    The values are not copied, so they must be immutable.
    """
    for name, value in values.items():
        tree.setdefault(name, value)


def fill_empty(tree: JsonObject, values: Mapping[str, Any]) -> None:
    """Set each field in `values` that is missing or empty (such as "" or 0) in `tree`.

    Use this for fields that are not pointers in Go, where Kubernetes cannot distinguish empty from unset.
    """
    for name, value in values.items():
        if not tree.get(name):
            tree[name] = value


def items(tree: JsonObject, *fields: str) -> Iterator[JsonObject]:
    """Yield the items of each list `tree[field]`, skipping the fields that are missing."""
    for field in fields:
        yield from tree.get(field, ())


def present(tree: JsonObject, fields: Iterable[str]) -> Iterator[JsonObject]:
    """Yield the value of each given field that is present in `tree`."""
    for field in fields:
        if field in tree:
            yield tree[field]
