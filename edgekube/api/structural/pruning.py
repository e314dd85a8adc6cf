"""Prunes custom resources by removing the fields that their schema does not declare."""

from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from typing import Any

from edgekube.api.schema.decode_errors import DecodeErrors, Path
from edgekube.api.structural.schema import EMBEDDED, IDENTITY, PRESERVE, Schema, field_schema

PruneMetadata = Callable[[dict[str, Any]], Iterable[str]]
"""A function that prunes an object's metadata with the ObjectMeta schema and returns the removed paths."""


def prune(tree: dict[str, Any], schema: Schema, *, embedded: PruneMetadata | None = None) -> list[str]:
    """Remove the unknown fields of an object in place, and return their paths, up to a size limit.

    A field whose value is null is removed silently, unless it is nullable or has a default.

    Args:
        tree: The whole custom resource.
        schema: Its structural schema.
        embedded: Prunes the metadata of each embedded resource. With None, that metadata is left unchanged.
    """
    pruner = _Pruner(embedded)
    pruner.fields(tree, schema, None, exempt=IDENTITY)
    return pruner.errors.unknown


@dataclass(frozen=True, slots=True)
class _Pruner:
    embedded: PruneMetadata | None
    errors: DecodeErrors = field(default_factory=DecodeErrors)

    def fields(self, tree: dict[str, Any], schema: Schema, path: Path, *, exempt: tuple[str, ...]) -> None:
        preserve = bool(schema.get(PRESERVE))
        known = schema.get("properties") or ()
        for name in list(tree):
            if name in exempt:
                continue
            inner = field_schema(schema, name)
            if inner is not None and tree[name] is None:
                if not inner.get("nullable") and "default" not in inner:
                    del tree[name]
            elif inner is not None:
                self._value(tree[name], inner, (path, name if name in known else (name,)))
            elif not preserve:
                self.errors.unknown_field((path, name))
                del tree[name]

    def _value(self, value: Any, schema: Schema, path: Path) -> None:
        if isinstance(value, dict):
            if schema.get(EMBEDDED) and self.embedded is not None and "metadata" in value:
                for each in self.embedded(value):
                    self.errors.unknown_field((path, each))
            self.fields(value, schema, path, exempt=IDENTITY if schema.get(EMBEDDED) else ())
        elif isinstance(value, list) and isinstance(items := schema.get("items"), dict):
            for number, item in enumerate(value):
                self._value(item, items, (path, number))
