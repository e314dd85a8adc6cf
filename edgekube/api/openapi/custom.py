"""Builds the OpenAPI schemas of custom resources (apiextensions controller/openapi/builder)."""

from collections.abc import Callable

from edgekube.api.openapi.components import reference
from edgekube.api.resource import AnyResource
from edgekube.lib.json_types import JsonObject

SchemaOf = Callable[[AnyResource], JsonObject]
"""A function that returns the schema of a custom resource from its CRD, including descriptions."""
_META = "io.k8s.apimachinery.pkg.apis.meta.v1"
ROOTS = (f"{_META}.ObjectMeta", f"{_META}.ListMeta")
_DESCRIPTIONS = {
    "apiVersion": "APIVersion defines the versioned schema of this representation of an object.",
    "kind": "Kind is a string value representing the REST resource this object represents.",
}


def name_of(resource: AnyResource) -> str:
    """Return the OpenAPI definition name of a custom resource, such as `com.example.v1.Widget`."""
    domain = ".".join(reversed(resource.group.split(".")))
    return f"{domain}.{resource.version}.{resource.kind}"


def schemas(resource: AnyResource, schema: JsonObject) -> JsonObject:
    """Return the OpenAPI schemas of a custom resource and of its list kind, by name."""
    name = name_of(resource)
    return {
        name: _root_schema(resource, schema, resource.kind, {"metadata": _metadata("ObjectMeta")}),
        f"{name}List": _root_schema(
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


def _root_schema(
    resource: AnyResource, schema: JsonObject, kind: str, extra_properties: JsonObject
) -> JsonObject:
    identity = {field: {"type": "string", "description": text} for field, text in _DESCRIPTIONS.items()}
    return {
        **schema,
        "properties": {**schema.get("properties", {}), **identity, **extra_properties},
        "x-kubernetes-group-version-kind": [
            {"group": resource.group, "version": resource.version, "kind": kind}
        ],
    }


def _metadata(kind: str) -> JsonObject:
    return {
        "description": "Standard object's metadata.",
        "allOf": [reference(f"{_META}.{kind}")],
        "default": {},
    }
