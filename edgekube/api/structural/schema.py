"""Constants and accessors for structural schemas (JSONSchemaProps)."""

from hashlib import sha256
from typing import Any

import msgspec

Schema = dict[str, Any]
PRESERVE = "x-kubernetes-preserve-unknown-fields"
EMBEDDED = "x-kubernetes-embedded-resource"
INT_OR_STRING = "x-kubernetes-int-or-string"
LIST_TYPE = "x-kubernetes-list-type"
MAP_KEYS = "x-kubernetes-list-map-keys"
MAP_TYPE = "x-kubernetes-map-type"
RULES = "x-kubernetes-validations"
IDENTITY = ("apiVersion", "kind", "metadata")
_DOCUMENTATION_KEYWORDS = frozenset({"description", "example", "externalDocs", "title"})
_NAME_MAP_KEYWORDS = frozenset({"properties", "patternProperties", "definitions"})
"""The keywords whose keys are user-defined names. A property may be named `description`, for example."""
_VALUE_KEYWORDS = frozenset({"default", "enum"})


class SchemaCompactor:
    """Copies schemas into the form that stays in memory while a CRD is served.

    The copies have no documentation text, which accounts for most of the size of a large schema. Their equal
    parts are one object, so they must not be changed. Generated schemas repeat a type wherever it is used,
    and the versions of a CRD are usually almost equal.
    """

    def __init__(self) -> None:
        self._schemas: dict[bytes, Schema] = {}
        self._texts: dict[str, str] = {}

    def compact(self, schema: Schema) -> Schema:
        """Return a compact copy of a schema, which may share parts with earlier results."""
        result: Schema = {}
        for keyword, value in schema.items():
            if keyword in _DOCUMENTATION_KEYWORDS:
                continue
            if keyword in _VALUE_KEYWORDS:
                copy = value
            elif keyword in _NAME_MAP_KEYWORDS and isinstance(value, dict):
                copy = {self._value(name): self.compact(inner) for name, inner in value.items()}
            else:
                copy = self._value(value)
            result[self._value(keyword)] = copy
        # Python's equality would not distinguish the defaults 1, 1.0 and true.
        return self._schemas.setdefault(sha256(msgspec.json.encode(result)).digest(), result)

    def _value(self, value: Any) -> Any:
        if isinstance(value, str):
            return self._texts.setdefault(value, value)
        if isinstance(value, list):
            return list(map(self._value, value))
        return self.compact(value) if isinstance(value, dict) else value


def field_schema(schema: Schema, name: str) -> Schema | None:
    """Return the schema of an object's field or map key, or None if the schema does not declare it.

    With `additionalProperties: true`, the result is a schema that allows any value.
    """
    properties = schema.get("properties") or {}
    if name in properties:
        found: Schema = properties[name]
        return found
    additional = schema.get("additionalProperties")
    if isinstance(additional, dict):
        return additional
    return {PRESERVE: True, "nullable": True} if additional is True else None
