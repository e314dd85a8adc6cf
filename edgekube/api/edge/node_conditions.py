"""Node conditions from a board's checks, which agent and scheduler share. They are False when all is well."""

from edgekube.api.helpers.conditions import has_condition
from edgekube.api.types import core_v1

MEMORY_CGROUP_MISSING = "MemoryCgroupMissing"
CLOCK_UNSYNCHRONIZED = "ClockUnsynchronized"
KUBELET_STOPPED = "KubeletStopped"
LINK_FLAPPING = "LinkFlapping"
"""Reasons of the Ready condition."""
SHUTTING_DOWN = "node is shutting down"
"""In its message."""
AGENT_STOPPED = "the node's agent was stopped"
"""The message of the Ready condition after the agent has exited while the machine keeps running."""
NODE_NOT_READY = "NodeNotReady"
"""The reason of a pod's Ready condition after the server has set it to False because the pod's node is NotReady."""


def lacks_memory_cgroup(node: core_v1.Node) -> bool:
    """Tell whether a node cannot enforce memory limits."""
    return has_condition(node.status.conditions, MEMORY_CGROUP_MISSING)


def has_memory_limit(spec: core_v1.PodSpec) -> bool:
    """Tell whether a pod or any of its containers has a memory limit."""
    parts = (
        spec.resources,
        *(container.resources for container in (*spec.init_containers, *spec.containers)),
    )
    return any(part is not None and part.limits.get("memory", "0") != "0" for part in parts)
