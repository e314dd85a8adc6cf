"""Prunes custom resources by removing the fields that their schema does not declare."""

from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from typing import Any

from edgekube.api.field_errors import join
from edgekube.api.structural.schema import EMBEDDED, IDENTITY, PRESERVE, Schema, field_schema

PruneMetadata = Callable[[dict[str, Any]], Iterable[str]]
"""A function that prunes an object's metadata with the ObjectMeta schema and returns the removed paths."""


def prune(tree: dict[str, Any], schema: Schema, *, embedded: PruneMetadata | None = None) -> list[str]:
    """Remove the unknown fields of an object in place, and return their paths.

    Args:
        tree: The whole custom resource.
        schema: Its structural schema.
        embedded: Prunes the metadata of each embedded resource. With None, that metadata is left unchanged.
    """
    pruner = _Pruner(embedded)
    pruner.fields(tree, schema, "", exempt=IDENTITY)
    return pruner.unknown


@dataclass(frozen=True, slots=True)
class _Pruner:
    embedded: PruneMetadata | None
    unknown: list[str] = field(default_factory=list)

    def fields(self, tree: dict[str, Any], schema: Schema, path: str, *, exempt: tuple[str, ...]) -> None:
        preserve = bool(schema.get(PRESERVE))
        known = schema.get("properties") or ()
        for name in list(tree):
            if name in exempt:
                continue
            inner = field_schema(schema, name)
            if inner is not None:
                self._value(tree[name], inner, join(path, name) if name in known else f"{path}[{name}]")
            elif not preserve:
                self.unknown.append(join(path, name))
                del tree[name]

    def _value(self, value: Any, schema: Schema, path: str) -> None:
        if isinstance(value, dict):
            if schema.get(EMBEDDED) and self.embedded is not None and "metadata" in value:
                self.unknown.extend(join(path, each) for each in self.embedded(value))
            self.fields(value, schema, path, exempt=IDENTITY if schema.get(EMBEDDED) else ())
        elif isinstance(value, list) and isinstance(items := schema.get("items"), dict):
            for number, item in enumerate(value):
                self._value(item, items, f"{path}[{number}]")
