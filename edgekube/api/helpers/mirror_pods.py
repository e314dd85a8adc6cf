"""
Mirror pods, by which a node shows its static pods.

Their labels are the node's own choice, in whichever namespace: they make no pod an endpoint of a Service, a peer of
a NetworkPolicy or a replica of a workload. A stolen node would get what is meant for others.
"""

from edgekube.api.helpers.annotations import MIRROR_ANNOTATION
from edgekube.api.resource import Object


def is_mirror_pod(obj: Object) -> bool:
    """Tell whether a node made a pod, not a user of its namespace."""
    return MIRROR_ANNOTATION in obj.metadata.annotations
