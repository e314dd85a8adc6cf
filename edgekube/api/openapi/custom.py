"""Builds the OpenAPI schemas of custom resources (apiextensions controller/openapi/builder)."""

from collections.abc import Callable

from edgekube.api.openapi.components import reference
from edgekube.api.patch.tree import set_or_remove
from edgekube.api.resource import AnyResource
from edgekube.api.structural.schema import EMBEDDED, INT_OR_STRING, PRESERVE
from edgekube.lib.json_types import JsonObject

SchemaOf = Callable[[AnyResource], JsonObject]
"""A function that returns the schema of a custom resource from its CRD, including descriptions."""
_META = "io.k8s.apimachinery.pkg.apis.meta.v1"
ROOTS = (f"{_META}.ObjectMeta", f"{_META}.ListMeta")
_DESCRIPTIONS = {
    "apiVersion": "APIVersion defines the versioned schema of this representation of an object.",
    "kind": "Kind is a string value representing the REST resource this object represents.",
}
_TYPE_FIELDS = {field: {"type": "string", "description": text} for field, text in _DESCRIPTIONS.items()}


def name_of(resource: AnyResource, kind: str = "") -> str:
    """Return the OpenAPI definition name of a custom resource, such as `com.example.v1.Widget`."""
    domain = ".".join(reversed(resource.group.split(".")))
    return f"{domain}.{resource.version}.{kind or resource.kind}"


def schemas(resource: AnyResource, schema: JsonObject) -> JsonObject:
    """Return the OpenAPI schemas of a custom resource and of its list kind, by name."""
    name = name_of(resource)
    return {
        name: _root_schema(resource, _unfolded(schema), resource.kind, {"metadata": _metadata("ObjectMeta")}),
        name_of(resource, resource.list_kind): _root_schema(
            resource,
            {
                "type": "object",
                "required": ["items"],
                "description": f"{resource.list_kind} is a list of {resource.kind}",
            },
            resource.list_kind,
            {"metadata": _metadata("ListMeta"), "items": {"type": "array", "items": reference(name)}},
        ),
    }


def for_v2(schema: JsonObject) -> JsonObject:
    """Remove the parts of a custom resource's schema that make OpenAPI v2 clients refuse valid objects."""
    result = _map_children(schema, for_v2)
    result.pop("default", None)
    if schema.get("nullable") or schema.get(PRESERVE):
        for keyword in ("type", "items", "properties"):
            result.pop(keyword, None)
    properties = schema.get("properties", {})
    required = [name for name in schema.get("required", ()) if not properties.get(name, {}).get("nullable")]
    set_or_remove(result, "required", [] if schema.get(PRESERVE) and schema.get(EMBEDDED) else required)
    return result


def _unfolded(schema: JsonObject) -> JsonObject:
    """Express Kubernetes' extensions in standard OpenAPI too."""
    result = _map_children(schema, _unfolded)
    if schema.get(INT_OR_STRING) and "allOf" not in schema:
        result.setdefault("anyOf", [{"type": "integer"}, {"type": "string"}])
    if schema.get(EMBEDDED):
        result["properties"] = {
            **result.get("properties", {}),
            **_TYPE_FIELDS,
            "metadata": _metadata("ObjectMeta"),
        }
        result["required"] = list(dict.fromkeys([*schema.get("required", ()), "kind", "apiVersion"]))
    return result


def _map_children(schema: JsonObject, change: Callable[[JsonObject], JsonObject]) -> JsonObject:
    result = dict(schema)
    if "properties" in schema:
        result["properties"] = {name: change(inner) for name, inner in schema["properties"].items()}
    for keyword in ("items", "additionalProperties"):
        if isinstance(schema.get(keyword), dict):
            result[keyword] = change(schema[keyword])
    return result


def _root_schema(
    resource: AnyResource, schema: JsonObject, kind: str, extra_properties: JsonObject
) -> JsonObject:
    selectable = [{"fieldPath": path} for path in resource.custom.fields] if resource.custom else []
    return {
        **schema,
        **({"x-kubernetes-selectable-fields": selectable} if selectable else {}),
        "properties": {**schema.get("properties", {}), **_TYPE_FIELDS, **extra_properties},
        "x-kubernetes-group-version-kind": [
            {"group": resource.group, "version": resource.version, "kind": kind}
        ],
    }


def _metadata(kind: str) -> JsonObject:
    return {
        "description": "Standard object's metadata.",
        "allOf": [reference(f"{_META}.{kind}")],
    }
