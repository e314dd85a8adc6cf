"""Marks the pods on a NotReady node as not Ready.

The server only sets a pod's Ready condition to False. It never restores True, because the pod may have
failed, or its node may have rebooted, in the meantime. When the node is Ready again, the server requests the
current status of these pods from the node's agent.

The functions in this module do no I/O. They follow MarkPodsNotReady in Kubernetes'
pkg/controller/util/node/controller_utils.go.
"""

from msgspec.structs import replace

from edgekube.api.edge.node_conditions import AGENT_STOPPED, NODE_NOT_READY
from edgekube.api.helpers.conditions import find_condition
from edgekube.api.types import core_v1

WAITING_FOR_DATA = "WaitingForData"
"""The cause for which a container waits while its node withholds a local-path volume."""
SUSPENDED = "PodSuspended"
"""The reason of the Ready condition of a pod that its own node has stopped, for example to move a volume."""
LEASE_EXPIRED = "LeaseExpired"
"""The reason that replaces `SUSPENDED` if the node has stopped the pod because of `when-offline: stop`."""


def outage_of(node: core_v1.Node | None) -> core_v1.NodeCondition | None:
    """Return a node's Ready condition if it is False or Unknown, and None otherwise.

    If a condition is returned, the node's pods must be marked as not Ready.

    As an exception, the result is None if the condition is False because the node's agent was stopped. The
    containers keep running, and the agent is usually just being restarted or upgraded. As with a stopped
    kubelet, the pods stay Ready until the node's Lease expires and the condition changes to Unknown.
    """
    if node is None:
        return None
    ready = find_condition(node.status.conditions, "Ready")
    if ready is None or ready.status == "True" or (ready.status, ready.message) == ("False", AGENT_STOPPED):
        return None
    return ready


def status_on_node(status: core_v1.PodStatus, node: core_v1.Node | None) -> core_v1.PodStatus:
    """Return a pod's status with Ready set to False if its node is NotReady.

    If nothing changes, the result is the `status` object itself.
    """
    outage = outage_of(node)
    ready = next((each for each in status.conditions if (each.type, each.status) == ("Ready", "True")), None)
    if outage is None or ready is None:
        return status
    not_ready = replace(
        ready,
        status="False",
        reason=NODE_NOT_READY,
        message="The pod's node is not ready.",
        last_transition_time=outage.last_transition_time,
    )
    return replace(
        status, conditions=tuple(not_ready if each is ready else each for each in status.conditions)
    )


def is_marked_not_ready(pod: core_v1.Pod) -> bool:
    """Return whether the server has marked the pod as not Ready because its node is not ready."""
    return any((each.type, each.reason) == ("Ready", NODE_NOT_READY) for each in pod.status.conditions)


def is_suspended(pod: core_v1.Pod) -> bool:
    """Return whether the pod is not Ready because its own node has stopped it."""
    return any(
        each.type == "Ready" and each.reason in {SUSPENDED, LEASE_EXPIRED} for each in pod.status.conditions
    )
