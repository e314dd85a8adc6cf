"""Constants and accessors for structural schemas (JSONSchemaProps)."""

from typing import Any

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


def without_descriptions(schema: Schema) -> Schema:
    """Return a copy of a schema without its documentation text.

    In a large schema, this text accounts for most of the size.
    """
    result: Schema = {}
    for name, value in schema.items():
        if name in _DOCUMENTATION_KEYWORDS:
            continue
        if name in _VALUE_KEYWORDS:
            result[name] = value
        elif name in _NAME_MAP_KEYWORDS and isinstance(value, dict):
            result[name] = {key: without_descriptions(field_schema) for key, field_schema in value.items()}
        elif isinstance(value, dict):
            result[name] = without_descriptions(value)
        elif isinstance(value, list):
            result[name] = [
                without_descriptions(item) if isinstance(item, dict) and name != RULES else item
                for item in value
            ]
        else:
            result[name] = value
    return result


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
    return {PRESERVE: True} if additional is True else None
