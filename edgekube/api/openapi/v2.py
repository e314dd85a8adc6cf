"""Builds the OpenAPI v2 document for older clients, and converts schemas between v2 and v3."""

from collections.abc import Iterable, Mapping
from typing import Any

import msgspec

from edgekube.api.openapi import custom
from edgekube.api.openapi.components import components
from edgekube.api.openapi.custom import SchemaOf
from edgekube.api.openapi.paths import paths, without_empty
from edgekube.api.openapi.sections import Section, section
from edgekube.api.resource import AnyResource
from edgekube.api.schema import Schemas
from edgekube.lib.json_types import JsonObject

V3 = "#/components/schemas/"
V2 = "#/definitions/"
_V3_ONLY_KEYWORDS = frozenset({"oneOf", "anyOf", "not", "nullable"})
"""The schema keywords that OpenAPI v2 does not support."""
_PRESERVE = "x-kubernetes-preserve-unknown-fields"
_KINDS = "x-kubernetes-group-version-kind"


def document(
    schemas: Schemas, resources: Iterable[AnyResource], version: str, *, schema_of: SchemaOf
) -> JsonObject:
    """Build the OpenAPI v2 document for all served resources. Its paths and definitions are `Section`s.

    Args:
        schemas: The schemas of the built-in kinds.
        resources: The built-in and custom resources to describe.
        version: The server version for the document's `info` section.
        schema_of: Returns the schema of a custom resource.
    """
    path_items: Section = {}
    custom_definitions: Section = {}
    roots = set(custom.ROOTS)
    for resource in resources:
        items, used = paths(schemas, [resource])
        path_items |= section(items, _v2_path)
        if resource.custom is None:
            roots |= used
        else:
            kinds = custom.schemas(resource, schema_of(resource))
            custom_definitions |= section(kinds, lambda schema: _definition(custom.for_v2(schema)))
    return {
        "swagger": "2.0",
        "info": {"title": "Kubernetes", "version": version},
        "paths": dict(sorted(path_items.items())),
        "definitions": section(components(schemas, roots), _definition) | custom_definitions,
    }


def _v2_path(item: JsonObject) -> JsonObject:
    return {
        name: _v2_operation(value) if name in _METHODS else _v2_parameters(value)
        for name, value in item.items()
    }


def _v2_parameters(parameters: Iterable[JsonObject]) -> list[JsonObject]:
    return [{name: one[name] for name in one if name != "schema"} | one["schema"] for one in parameters]


def _v2_operation(operation: JsonObject) -> JsonObject:
    result = {**operation, "parameters": _v2_parameters(operation.get("parameters", ()))}
    body = result.pop("requestBody", {}).get("content", {})
    response = operation["responses"]["200"].get("content", {})
    if body:
        required = not operation["x-kubernetes-action"].startswith("delete")
        result["parameters"].insert(0, {"in": "body", "name": "body", "required": required, **_content(body)})
    result["responses"] = {"200": {"description": "OK", **_content(response)}}
    return without_empty(result) | {"consumes": list(body) or ["*/*"], "produces": list(response) or ["*/*"]}


def _content(by_media_type: JsonObject) -> JsonObject:
    return next(({"schema": to_v2(one["schema"])} for one in by_media_type.values()), {})


def merge_definitions(definitions: Section, others: Iterable[JsonObject]) -> Section:
    """Merge the OpenAPI definitions of extension API servers into the local definitions.

    The local definition takes precedence for names that start with `io.k8s.`. If any other name is already
    used for a different schema, the new definition gets a suffix such as "_v2", as in Kubernetes.
    """
    result = dict(definitions)
    for extension_definitions in others:
        names: dict[str, str] = {}
        for name, schema in extension_definitions.items():
            unique_name = name
            number = 2
            while (
                unique_name in result
                and not name.startswith("io.k8s.")
                and msgspec.json.decode(result[unique_name]) != schema
            ):
                unique_name = f"{name}_v{number}"
                number = number + 1
            names[name] = unique_name
        for name, schema in extension_definitions.items():
            result.setdefault(names[name], msgspec.Raw(msgspec.json.encode(_renamed(schema, names))))
    return dict(sorted(result.items()))


def _renamed(value: Any, names: Mapping[str, str], old: str = V2, new: str = V2) -> Any:
    if isinstance(value, dict):
        return {
            key: new + names.get(name := inner.removeprefix(old), name)
            if key == "$ref" and isinstance(inner, str)
            else _renamed(inner, names, old, new)
            for key, inner in value.items()
        }
    if isinstance(value, list):
        return [_renamed(inner, names, old, new) for inner in value]
    return value


def closure(definitions: JsonObject, group: str, version: str) -> JsonObject:
    """Return the definitions of a group version's kinds, and all definitions that they refer to.

    Args:
        definitions: The definitions of an OpenAPI v2 document, by name.
        group: The API group.
        version: The API version within the group.

    Raises:
        KeyError: A referenced definition or a required key is missing.
        TypeError: A definition is malformed.
    """
    pending = [
        name
        for name, schema in definitions.items()
        if any(kind["group"] == group and kind["version"] == version for kind in schema.get(_KINDS, ()))
    ]
    result: JsonObject = {}
    while pending:
        name = pending.pop()
        if name not in result:
            result[name] = definitions[name]
            pending += _references(result[name])
    return result


def _references(value: Any) -> list[str]:
    if isinstance(value, dict):
        direct = [value["$ref"].removeprefix(V2)] if isinstance(value.get("$ref"), str) else []
        return direct + [name for inner in value.values() for name in _references(inner)]
    return [name for inner in value for name in _references(inner)] if isinstance(value, list) else []


def to_v3(definitions: JsonObject, paths: JsonObject, title: str) -> JsonObject:
    """Convert the definitions and paths of an OpenAPI v2 document to a v3 document.

    Operations keep only the parts that clients need, such as their kind and their query parameters.

    Args:
        definitions: The v2 definitions, by name.
        paths: The v2 paths.
        title: The title of the new document.
    """
    schemas = {name: _renamed(schema, {}, V2, V3) for name, schema in definitions.items()}
    info = {"title": title, "version": "unversioned"}
    return {"openapi": "3.0.0", "info": info, "paths": _paths(paths), "components": {"schemas": schemas}}


_METHODS = frozenset({"get", "put", "post", "delete", "options", "head", "patch"})


def _paths(paths: JsonObject) -> JsonObject:
    return {
        path: without_empty(
            {
                name: _operation(value) if name in _METHODS else _parameters(value)
                for name, value in entry.items()
                if name in {*_METHODS, "parameters"}
            }
        )
        for path, entry in paths.items()
    }


def _operation(operation: JsonObject) -> JsonObject:
    kept = {
        name: value
        for name, value in operation.items()
        if name.startswith("x-kubernetes-") or name in {"description", "operationId", "tags"}
    }
    return without_empty(
        {
            **kept,
            "parameters": _parameters(operation.get("parameters") or []),
            "responses": {"200": {"description": "OK"}},
        }
    )


def _parameters(parameters: list[JsonObject]) -> list[JsonObject]:
    common_keys = ("name", "in", "description", "required")
    return [
        {
            **{name: one[name] for name in common_keys if name in one},
            "schema": {name: one[name] for name in ("type", "uniqueItems") if name in one},
        }
        for one in parameters
        if one.get("in") in {"query", "path"}
    ]


def _definition(schema: Any) -> JsonObject:
    """Convert the OpenAPI v3 schema of a kind to OpenAPI v2.

    If the kind preserves unknown fields, no fields are published, because v2 clients assume that the listed
    fields are the only valid ones (apiextensions-apiserver, pkg/controller/openapi/builder).
    """
    if not schema.get(_PRESERVE) or _KINDS not in schema:
        return to_v2(schema)
    return {"type": "object"} | {
        name: schema[name] for name in (_KINDS, "x-kubernetes-selectable-fields") if name in schema
    }


def to_v2(schema: Any) -> JsonObject:
    """Convert an OpenAPI v3 schema to OpenAPI v2."""
    result: JsonObject = {}
    for name, value in schema.items():
        if name in _V3_ONLY_KEYWORDS:
            continue
        if name == "$ref":
            result[name] = value.replace(V3, V2)
        elif name == "properties":
            result[name] = {key: to_v2(inner) for key, inner in value.items()}
        elif name in {"items", "additionalProperties"} and isinstance(value, dict):
            result[name] = to_v2(value)
        elif name == "allOf":
            result |= _merged(value)
        else:
            result[name] = value
    if schema.get("format") == "int-or-string":
        result.setdefault("type", "string")
    return result


def _merged(parts: list[JsonObject]) -> JsonObject:
    """Unwrap an `allOf` that holds a single `$ref`. Any other `allOf` is dropped."""
    return to_v2(parts[0]) if len(parts) == 1 and "$ref" in parts[0] else {}
