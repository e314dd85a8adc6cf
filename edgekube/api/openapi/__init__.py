"""Builds the OpenAPI documents that clients such as kubectl and Helm download.

Start with this module, which builds the v3 index and one document for each group version. `paths` supplies
the operations, and `components` and `custom` supply the schemas. `v2` converts them for older clients, and
`gnostic` encodes a v2 document as protobuf.

Documents are built on every call, so callers should cache the compressed bytes.
"""

from collections.abc import Iterable
from typing import Any

from edgekube.api.openapi import custom
from edgekube.api.openapi.components import components
from edgekube.api.openapi.custom import SchemaOf
from edgekube.api.openapi.paths import paths
from edgekube.api.openapi.sections import Section, section
from edgekube.api.resource import AnyResource
from edgekube.api.schema import Schemas

VERSION = "v1.37.0"


def group_path(group: str, version: str) -> str:
    """Return the key of a group version in the OpenAPI index, such as `api/v1` or `apis/apps/v1`."""
    return f"apis/{group}/{version}" if group else f"api/{version}"


def index(scheme: Iterable[AnyResource], digest: str) -> dict[str, Any]:
    """Build the response to `GET /openapi/v3`, which lists the URL of each OpenAPI document.

    `digest` becomes the `hash` query parameter of each URL. Clients use it as a cache key.
    """
    keys = sorted({group_path(resource.group, resource.version) for resource in scheme})
    return {"paths": {key: {"serverRelativeURL": f"/openapi/v3/{key}?hash={digest}"} for key in keys}}


def document(
    schemas: Schemas,
    group: str,
    version: str,
    resources: Iterable[AnyResource],
    *,
    schema_of: SchemaOf | None = None,
) -> dict[str, Any]:
    """Build the OpenAPI v3 document of one group version. The schemas of custom resources are JSON text.

    Args:
        schemas: The schemas of the built-in kinds.
        group: The API group, or "" for the core group.
        version: The API version within the group.
        resources: The served resources. Those of other group versions are skipped.
        schema_of: Returns the schema of a custom resource. If None, `resource.custom.schema` is used.
    """
    selected = [
        resource
        for resource in resources
        if (resource.group, resource.version) == (group, version) and _has_schema(schemas, resource)
    ]
    path_items, roots = paths(schemas, selected)
    custom_schemas: Section = {}
    for resource in selected:
        if resource.custom is not None:
            schema = schema_of(resource) if schema_of else resource.custom.schema
            custom_schemas |= section(custom.schemas(resource, schema))
            roots = (roots - custom_schemas.keys()) | set(custom.ROOTS)
    return {
        "openapi": "3.0.0",
        "info": {"title": "Kubernetes", "version": VERSION},
        "paths": path_items,
        "components": {
            "schemas": components(schemas, roots) | custom_schemas,
            "securitySchemes": {
                "BearerToken": {
                    "description": "Bearer Token authentication",
                    "in": "header",
                    "name": "authorization",
                    "type": "apiKey",
                }
            },
        },
    }


def _has_schema(schemas: Schemas, resource: AnyResource) -> bool:
    return (
        resource.custom is not None or schemas.definition_of(resource.api_version, resource.kind) is not None
    )
