"""Rows of the flowcontrol.apiserver.k8s.io group. Only the API server reads them, as trees."""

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
