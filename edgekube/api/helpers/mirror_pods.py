"""Identifies mirror pods, which represent a node's static pods in the API.

A node chooses the namespace and the content of its mirror pods, so they cannot be trusted. A mirror pod is
therefore never selected as an endpoint of a Service, a peer of a NetworkPolicy or a replica of a workload.
Otherwise, a stolen node could receive traffic that is meant for other pods.
"""

from collections.abc import Mapping

from edgekube.api.helpers.annotations import MIRROR_ANNOTATION
from edgekube.api.resource import Object

COMPONENT_LABELS = frozenset({("k8s-app", "kube-dns"), ("k8s-app", "metrics-server")})
"""The labels of the mirror pods in kube-system that represent the agent's components."""


def permitted_labels(namespace: str, labels: Mapping[str, str]) -> dict[str, str]:
    """Return the labels of a static pod that a node may put on the mirror pod.

    Clients such as `kubectl exec deploy/NAME` select a pod only by its labels. With a workload's labels, a
    node could receive the sessions that are meant for that workload.
    """
    return dict(labels.items() & COMPONENT_LABELS) if namespace == "kube-system" else {}


def is_mirror_pod(obj: Object) -> bool:
    """Return whether a pod is a mirror pod, which was created by a node and not by a user."""
    return MIRROR_ANNOTATION in obj.metadata.annotations
