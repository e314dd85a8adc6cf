"""Node condition types, reasons and messages that the agent and the scheduler share.

The conditions that come from a board's health checks are False when the board is healthy.
"""

import re

from edgekube.api.helpers.conditions import has_condition
from edgekube.api.types import core_v1
from edgekube.lib.problems import Problem, Subject

MEMORY_CGROUP_MISSING = "MemoryCgroupMissing"
CLOCK_UNSYNCHRONIZED = "ClockUnsynchronized"
AGENT_PROBLEM_PREFIX = "agent.edgekube.io/"
"""The start of the type of a condition that reports a problem of the agent. The problem's reason follows.

Such a condition exists only while the problem lasts.
"""
KUBELET_STOPPED = "KubeletStopped"
"""The reason of the Ready condition after the agent has stopped."""
CONNECTION_FLAPPING = "ConnectionFlapping"
"""The reason of the Ready condition when the node's connection fails repeatedly."""
SHUTTING_DOWN = "node is shutting down"
"""The text in the message of the Ready condition while the node is shutting down."""
AGENT_STOPPED = "the node's agent was stopped"
"""The message of the Ready condition after the agent has exited while the machine keeps running."""
STOPPED_POSTING = "Kubelet stopped posting node status."
"""The message of a node's conditions while it is offline. It is the text that Kubernetes uses."""
NODE_NOT_READY = "NodeNotReady"
"""The reason of a pod's Ready condition that the server set to False because the node is NotReady."""
_VALUE = re.compile(r"([a-z_]{1,32})(?<!command)=([\w/][\w./:@+,-]{0,199})", re.ASCII)
"""A value that a node may send. It cannot be a command line, an option or a sentence."""
_MAX_VALUES = 8


def condition_message(problem: Problem, limit: int) -> str:
    """Return the message of the condition for an agent's problem, in at most `limit` characters.

    The variant and the values follow the text, as in `The disk is full [path=/var/lib]`. The remedy is left
    out. A node is not trusted, so the server takes it from its own catalog.
    """
    pairs = (f"{name}={value}" for name, value in {"variant": problem.variant, **problem.values}.items())
    valid = " ".join(filter(_VALUE.fullmatch, pairs))
    suffix = f" [{valid}]" if 0 < len(valid) < limit // 2 else ""
    return problem.message[: limit - len(suffix)] + suffix


def split_condition_message(message: str) -> tuple[str, dict[str, str]]:
    """Undo `condition_message`. Return the text, and the values if all of them are valid."""
    text, _, suffix = message.rpartition(" [")
    pairs = [_VALUE.fullmatch(each) for each in suffix.removesuffix("]").split(" ", _MAX_VALUES)]
    if not text or not all(pairs):
        return message, {}
    return text, {each[1]: each[2] for each in pairs if each and each[1] not in Subject.__struct_fields__}


def lacks_memory_cgroup(node: core_v1.Node) -> bool:
    """Return whether a node has no memory cgroup and therefore cannot enforce memory limits."""
    return has_condition(node.status.conditions, MEMORY_CGROUP_MISSING)


def has_memory_limit(spec: core_v1.PodSpec) -> bool:
    """Return whether a pod or any of its containers has a memory limit."""
    parts = (
        spec.resources,
        *(container.resources for container in (*spec.init_containers, *spec.containers)),
    )
    return any(part is not None and part.limits.get("memory", "0") != "0" for part in parts)
