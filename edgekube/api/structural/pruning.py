"""Pruning of fields that a structural schema does not specify."""

from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from typing import Any

from edgekube.api.structural.schema import EMBEDDED, IDENTITY, PRESERVE, Schema, field_path, field_schema

PruneMetadata = Callable[[dict[str, Any]], Iterable[str]]
"""Prunes the metadata of an object by the schema of ObjectMeta; returns the paths of unknown fields."""


def prune(tree: dict[str, Any], schema: Schema, *, embedded: PruneMetadata | None = None) -> list[str]:
    """Drop unknown fields of a whole object in place; return their paths. `embedded` gets each embedded resource."""
    pruner = _Pruner(embedded)
    pruner.fields(tree, schema, "", kept=IDENTITY)
    return pruner.unknown


@dataclass(frozen=True, slots=True)
class _Pruner:
    embedded: PruneMetadata | None
    unknown: list[str] = field(default_factory=list)

    def fields(self, tree: dict[str, Any], schema: Schema, path: str, *, kept: tuple[str, ...]) -> None:
        preserve = bool(schema.get(PRESERVE))
        known = schema.get("properties") or ()
        for name in list(tree):
            if name in kept:
                continue
            inner = field_schema(schema, name)
            if inner is not None:
                self._value(tree[name], inner, field_path(path, name) if name in known else f"{path}[{name}]")
            elif not preserve:
                self.unknown.append(field_path(path, name))
                del tree[name]

    def _value(self, value: Any, schema: Schema, path: str) -> None:
        if isinstance(value, dict):
            if schema.get(EMBEDDED) and self.embedded is not None and "metadata" in value:
                self.unknown.extend(field_path(path, each) for each in self.embedded(value))
            self.fields(value, schema, path, kept=IDENTITY if schema.get(EMBEDDED) else ())
        elif isinstance(value, list) and isinstance(items := schema.get("items"), dict):
            for number, item in enumerate(value):
                self._value(item, items, f"{path}[{number}]")
