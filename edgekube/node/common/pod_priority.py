"""Read the priority of a pod, and decide whether the pod is critical for the node."""

from edgekube.api.helpers.annotations import CONFIG_SOURCE_ANNOTATION, MIRROR_ANNOTATION
from edgekube.api.types import core_v1

SYSTEM_CRITICAL = 2_000_000_000


def is_critical(pod: core_v1.Pod) -> bool:
    """Tell whether the node never evicts a pod: static ones, and those of system priority."""
    marks = pod.metadata.annotations
    static = MIRROR_ANNOTATION in marks or marks.get(CONFIG_SOURCE_ANNOTATION, "api") != "api"
    return static or priority_of(pod) >= SYSTEM_CRITICAL


def priority_of(pod: core_v1.Pod) -> int:
    """Return the pod's priority, 0 without one."""
    return pod.spec.priority or 0
