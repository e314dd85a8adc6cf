"""Helpers that set absent fields."""

from collections.abc import Iterable, Iterator, Mapping
from typing import Any

from edgekube.lib.json_types import JsonObject


def fill(tree: JsonObject, values: Mapping[str, Any]) -> None:
    """Set each field that is absent. Values must be immutable."""
    for name, value in values.items():
        tree.setdefault(name, value)


def fill_empty(tree: JsonObject, values: Mapping[str, Any]) -> None:
    """Set each field that is absent, "" or 0: in Go these are no pointers, so the two are the same."""
    for name, value in values.items():
        if not tree.get(name):
            tree[name] = value


def items(tree: JsonObject, *fields: str) -> Iterator[JsonObject]:
    """Return the objects in the lists named."""
    for field in fields:
        yield from tree.get(field, ())


def present(tree: JsonObject, fields: Iterable[str]) -> Iterator[JsonObject]:
    """Return the sub-objects that are there."""
    for field in fields:
        if field in tree:
            yield tree[field]
