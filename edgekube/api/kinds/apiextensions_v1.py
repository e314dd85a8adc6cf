"""Defines the resources of the apiextensions.k8s.io API group.

Only the API server reads these objects, so they are plain JSON dictionaries instead of typed structs.
"""

from edgekube.api.resource import Resource, Scope
from edgekube.lib.json_types import JsonObject

CUSTOM_RESOURCE_DEFINITIONS = Resource(
    "apiextensions.k8s.io",
    "v1",
    "CustomResourceDefinition",
    "customresourcedefinitions",
    JsonObject,
    scope=Scope.CLUSTER,
    short_names=("crd", "crds"),
    categories=("api-extensions",),
    subresources=("status",),
)

RESOURCES = (CUSTOM_RESOURCE_DEFINITIONS,)
