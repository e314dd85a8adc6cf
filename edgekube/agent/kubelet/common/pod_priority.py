"""Read the priority of a pod, and decide whether the pod is critical for the node."""

from edgekube.api.helpers.annotations import CONFIG_SOURCE_ANNOTATION, MIRROR_ANNOTATION
from edgekube.api.types import core_v1

SYSTEM_CRITICAL = 2_000_000_000


def is_static(pod: core_v1.Pod) -> bool:
    """Return whether a pod is defined by a file on the node."""
    annotations = pod.metadata.annotations
    return MIRROR_ANNOTATION in annotations or annotations.get(CONFIG_SOURCE_ANNOTATION, "api") != "api"


def is_critical(pod: core_v1.Pod) -> bool:
    """Return whether a pod is static or has system-critical priority. Such pods are never evicted."""
    return is_static(pod) or priority_of(pod) >= SYSTEM_CRITICAL


def priority_of(pod: core_v1.Pod) -> int:
    """Return the pod's priority, or 0 if it has none."""
    return pod.spec.priority or 0
