"""Identifies mirror pods, which represent a node's static pods in the API.

A node chooses the labels and the namespace of its mirror pods, so they cannot be trusted. A mirror pod is
therefore never selected as an endpoint of a Service, a peer of a NetworkPolicy or a replica of a workload.
Otherwise, a stolen node could receive traffic that is meant for other pods.
"""

from edgekube.api.helpers.annotations import MIRROR_ANNOTATION
from edgekube.api.resource import Object


def is_mirror_pod(obj: Object) -> bool:
    """Return whether a pod is a mirror pod, which was created by a node and not by a user."""
    return MIRROR_ANNOTATION in obj.metadata.annotations
