"""Builds the schemas of an OpenAPI document from the definitions that the served kinds use."""

from collections.abc import Iterable, Iterator

from edgekube.api.schema import Schemas
from edgekube.lib.json_types import JsonObject

_ZERO_VALUES: JsonObject = {"string": "", "integer": 0, "boolean": False, "number": 0}
_OVERRIDES: dict[str, JsonObject] = {
    "io.k8s.apimachinery.pkg.util.intstr.IntOrString": {
        "format": "int-or-string",
        "oneOf": [{"type": "integer"}, {"type": "string"}],
    }
}


def reference(name: str) -> JsonObject:
    """Return an OpenAPI v3 `$ref` object for the definition with this name."""
    return {"$ref": f"#/components/schemas/{name}"}


def components(schemas: Schemas, roots: Iterable[str]) -> JsonObject:
    """Return the named OpenAPI definitions and all definitions that they refer to.

    `roots` holds the names to start from. The result maps each name to its schema.
    """
    descriptions: dict[str, dict[str, dict[str, str]]] = {}
    result: JsonObject = {}
    pending = sorted(roots)
    while pending:
        name = pending.pop()
        if name in result:
            continue
        definition = schemas.definition(name)
        package, _, short = name.rpartition(".")
        if package not in descriptions:
            descriptions[package] = schemas.descriptions(package)
        result[name] = _schema(name, definition, descriptions[package].get(short, {}))
        pending.extend(_references(definition))
    return dict(sorted(result.items()))


def _references(node: JsonObject) -> Iterator[str]:
    if ref := node.get("$ref"):
        yield ref
    for inner in (node.get("items"), node.get("additionalProperties"), *node.get("properties", {}).values()):
        if inner:
            yield from _references(inner)


def _schema(name: str, definition: JsonObject, descriptions: dict[str, str]) -> JsonObject:
    schema = {**definition, **_OVERRIDES.get(name, {})}
    if descriptions.get(""):
        schema["description"] = descriptions[""]
    if "properties" in definition:
        required = definition.get("required", ())
        schema["properties"] = {
            key: _property(spec, descriptions.get(key, ""), is_required=key in required)
            for key, spec in definition["properties"].items()
        }
    return schema


def _property(spec: JsonObject, text: str, *, is_required: bool) -> JsonObject:
    node = _node(spec, is_required=is_required)
    if text:
        node["description"] = text
    return node


def _node(spec: JsonObject, *, is_required: bool) -> JsonObject:
    # OpenAPI 3.0 does not allow a description next to `$ref`, so the reference is wrapped in `allOf`.
    node = {key: value for key, value in spec.items() if key != "$ref"}
    if "$ref" in spec:
        node["allOf"] = [reference(spec["$ref"])]
    if is_required and spec.get("type") in _ZERO_VALUES and "default" not in node:
        node["default"] = _ZERO_VALUES[spec["type"]]
    for key in ("items", "additionalProperties"):
        if key in spec:
            node[key] = _node(spec[key], is_required=True)
    return node
