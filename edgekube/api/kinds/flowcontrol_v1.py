"""Defines the resources of the flowcontrol.apiserver.k8s.io API group.

Only the API server reads these objects, so they are plain JSON dictionaries instead of typed structs.
"""

from edgekube.api.resource import Resource, Scope
from edgekube.lib.json_types import JsonObject

GROUP = "flowcontrol.apiserver.k8s.io"

FLOW_SCHEMAS = Resource(
    GROUP, "v1", "FlowSchema", "flowschemas", JsonObject, scope=Scope.CLUSTER, subresources=("status",)
)
PRIORITY_LEVELS = Resource(
    GROUP,
    "v1",
    "PriorityLevelConfiguration",
    "prioritylevelconfigurations",
    JsonObject,
    scope=Scope.CLUSTER,
    subresources=("status",),
)

RESOURCES = (FLOW_SCHEMAS, PRIORITY_LEVELS)
