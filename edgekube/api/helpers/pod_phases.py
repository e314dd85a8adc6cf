"""The phases of a pod (`status.phase`)."""

from edgekube.api.edge.pod_rollouts import ROLLED_BACK
from edgekube.api.types import core_v1

TERMINAL_PHASES = ("Succeeded", "Failed")
"""The phases of a pod whose containers have all terminated and will not be restarted."""
NOT_THE_CAUSE = "The pod did not fill the disk. "
"""The end of an eviction's message if the node has measured that the pod uses too little to be the cause."""


def is_rejected(status: core_v1.PodStatus) -> bool:
    """Return whether a node has failed a pod without setting up its containers."""
    # The pod of a failed trial is kept for its log, and has no containers after a boot.
    return (
        status.phase == "Failed" and status.reason not in {"", ROLLED_BACK} and not status.container_statuses
    )


def is_refused(pod: core_v1.Pod) -> bool:
    """Return whether a node has rejected or evicted a pod that is not being deleted."""
    status = pod.status
    if status.phase != "Failed" or pod.metadata.deletion_timestamp:
        return False
    return status.reason == "Evicted" or is_rejected(status)


def is_victim_of_full_disk(message: str) -> bool:
    """Return whether a pod's `status.message` shows that the files of others got it evicted or rejected."""
    was_rejected = message.startswith("Pod was rejected: The node had condition: [DiskPressure")
    return was_rejected or message.endswith(NOT_THE_CAUSE)
