"""Defines the resources of the metrics.k8s.io API group, which report node and pod usage.

These objects are not stored. On each read, the server builds them from the usage statistics that the nodes
report.
"""

from edgekube.api.resource import Durability, Resource, Scope

NODE_METRICS = Resource(
    "metrics.k8s.io",
    "v1beta1",
    "NodeMetrics",
    "nodes",
    dict,
    scope=Scope.CLUSTER,
    singular="",
    verbs=("get", "list"),
    durability=Durability.VOLATILE,
)
POD_METRICS = Resource(
    "metrics.k8s.io",
    "v1beta1",
    "PodMetrics",
    "pods",
    dict,
    singular="",
    verbs=("get", "list"),
    durability=Durability.VOLATILE,
)

RESOURCES = (NODE_METRICS, POD_METRICS)
