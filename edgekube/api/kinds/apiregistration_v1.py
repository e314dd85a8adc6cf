"""Defines the resources of the apiregistration.k8s.io API group.

Only the API server reads these objects, so they are plain JSON dictionaries instead of typed structs.
"""

from edgekube.api.resource import Resource, Scope
from edgekube.lib.json_types import JsonObject

API_SERVICES = Resource(
    "apiregistration.k8s.io",
    "v1",
    "APIService",
    "apiservices",
    JsonObject,
    scope=Scope.CLUSTER,
    categories=("api-extensions",),
    subresources=("status",),
)

RESOURCES = (API_SERVICES,)
