"""
Rows of the metrics.k8s.io group: current usage of nodes and pods.

None is stored: they are made from nodes' summaries when somebody reads them.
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
