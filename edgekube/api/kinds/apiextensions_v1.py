"""Rows of the apiextensions.k8s.io group. Only the API server reads them, as trees."""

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
