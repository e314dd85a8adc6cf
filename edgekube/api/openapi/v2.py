"""OpenAPI v2 documents for older clients, and conversions between v2 and v3."""

from collections.abc import Iterable, Mapping
from typing import Any

from edgekube.api.openapi import custom
from edgekube.api.openapi.components import components
from edgekube.api.openapi.custom import SchemaOf
from edgekube.api.openapi.paths import paths, without_empty
from edgekube.api.resource import AnyResource
from edgekube.api.schema import Schemas
from edgekube.lib.json_types import JsonObject

V3 = "#/components/schemas/"
V2 = "#/definitions/"
_KEPT = frozenset({"oneOf", "anyOf", "not", "nullable"})
"""Words v2 does not have."""
_PRESERVE = "x-kubernetes-preserve-unknown-fields"
_KINDS = "x-kubernetes-group-version-kind"


def document(
    schemas: Schemas, rows: Iterable[AnyResource], version: str, *, schema_of: SchemaOf
) -> JsonObject:
    """Return the whole document."""
    rows = tuple(rows)
    described, roots = paths(schemas, [row for row in rows if row.custom is None])
    more, _ = paths(schemas, [row for row in rows if row.custom is not None])
    definitions = components(schemas, roots | set(custom.ROOTS))
    for row in rows:
        if row.custom is not None:
            definitions |= custom.schemas(row, schema_of(row))
    return {
        "swagger": "2.0",
        "info": {"title": "Kubernetes", "version": version},
        "paths": {path: _v2_path(item) for path, item in (described | more).items()},
        "definitions": {name: _definition(schema) for name, schema in sorted(definitions.items())},
    }


def _v2_path(item: JsonObject) -> JsonObject:
    return {
        name: _v2_operation(value) if name in _METHODS else _v2_parameters(value)
        for name, value in item.items()
    }


def _v2_parameters(parameters: Iterable[JsonObject]) -> list[JsonObject]:
    return [{name: one[name] for name in one if name != "schema"} | one["schema"] for one in parameters]


def _v2_operation(operation: JsonObject) -> JsonObject:
    found = {**operation, "parameters": _v2_parameters(operation.get("parameters", ()))}
    body = found.pop("requestBody", {}).get("content", {})
    answer = operation["responses"]["200"].get("content", {})
    if body:
        required = not operation["x-kubernetes-action"].startswith("delete")
        found["parameters"].insert(0, {"in": "body", "name": "body", "required": required, **_content(body)})
    found["responses"] = {"200": {"description": "OK", **_content(answer)}}
    return without_empty(found) | {"consumes": list(body) or ["*/*"], "produces": list(answer) or ["*/*"]}


def _content(by_media_type: JsonObject) -> JsonObject:
    return next(({"schema": _schema(one["schema"])} for one in by_media_type.values()), {})


def merge_definitions(definitions: JsonObject, others: Iterable[JsonObject]) -> JsonObject:
    """
    Return definitions with those of extension servers.

    Ours hold for names of Kubernetes' own; of others the second with the same name and another content
    gets a number, as Kubernetes does it (`…_v2`).
    """
    found = dict(definitions)
    for more in others:
        names: dict[str, str] = {}
        for name, schema in more.items():
            free = name
            number = 2
            while free in found and found[free] != schema and not name.startswith("io.k8s."):
                free = f"{name}_v{number}"
                number = number + 1
            names[name] = free
        for name, schema in more.items():
            found.setdefault(names[name], _renamed(schema, names))
    return dict(sorted(found.items()))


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
    """Return the definitions of a group version's kinds, and what they refer to; raises KeyError, TypeError."""
    waiting = [
        name
        for name, schema in definitions.items()
        if any(kind["group"] == group and kind["version"] == version for kind in schema.get(_KINDS, ()))
    ]
    found: JsonObject = {}
    while waiting:
        name = waiting.pop()
        if name not in found:
            found[name] = definitions[name]
            waiting += _references(found[name])
    return found


def _references(value: Any) -> list[str]:
    if isinstance(value, dict):
        here = [value["$ref"].removeprefix(V2)] if isinstance(value.get("$ref"), str) else []
        return here + [name for inner in value.values() for name in _references(inner)]
    return [name for inner in value for name in _references(inner)] if isinstance(value, list) else []


def to_v2(schema: Any) -> JsonObject:
    """Return a v3 schema in v2's words."""
    return _schema(schema)


def to_v3(definitions: JsonObject, paths: JsonObject, title: str) -> JsonObject:
    """
    Return definitions and paths as a v3 document.

    Of operations what clients look for is kept: the kind they are about, and query parameters.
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
    beside = ("name", "in", "description", "required")
    return [
        {
            **{name: one[name] for name in beside if name in one},
            "schema": {name: one[name] for name in ("type", "uniqueItems") if name in one},
        }
        for one in parameters
        if one.get("in") in {"query", "path"}
    ]


def _definition(schema: Any) -> JsonObject:
    """
    Return a kind's v3 schema in v2's words.

    Of one that takes any field nothing is told: who reads v2 takes the fields it names for all there are
    (apiextensions-apiserver, pkg/controller/openapi/builder).
    """
    if not schema.get(_PRESERVE) or _KINDS not in schema:
        return _schema(schema)
    return {"type": "object", _KINDS: schema[_KINDS]}


def _schema(schema: Any) -> JsonObject:
    """Return a v3 schema in v2's words."""
    found: JsonObject = {}
    for name, value in schema.items():
        if name in _KEPT:
            continue
        if name == "$ref":
            found[name] = value.replace(V3, V2)
        elif name == "properties":
            found[name] = {key: _schema(inner) for key, inner in value.items()}
        elif name in {"items", "additionalProperties"} and isinstance(value, dict):
            found[name] = _schema(value)
        elif name == "allOf":
            found |= _merged(value)
        else:
            found[name] = value
    if schema.get(_PRESERVE) or schema.get("format") == "int-or-string":
        found.setdefault("type", "object" if "format" not in schema else "string")
    return found


def _merged(parts: list[JsonObject]) -> JsonObject:
    """Return a reference that v3 wraps to put a text beside it; other compositions are left out."""
    return _schema(parts[0]) if len(parts) == 1 and "$ref" in parts[0] else {}
