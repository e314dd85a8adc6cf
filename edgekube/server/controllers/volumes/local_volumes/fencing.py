"""Decides whether the pods on a volume's primary node have certainly stopped.

The absence of a pod proves nothing, because a user can delete it by force while its node is offline. The
LocalVolume therefore records whether the pods that may still run there are fenced.
"""

from edgekube.api.edge.local_volumes import VolumeFencing
from edgekube.api.edge.offline_pods import lease_seconds
from edgekube.api.helpers.pod_phases import TERMINAL_PHASES
from edgekube.server.controllers.nodes.taint_eviction import is_fenced
from edgekube.server.controllers.volumes.local_volumes.state import VolumeState


def current_fencing(state: VolumeState) -> VolumeFencing | None:
    """Describe the pods that the API shows on the primary. Without any, return the existing record."""
    node = state.nodes.get(state.primary)
    pods = [
        pod
        for pod in state.pods
        if pod.spec.node_name == state.primary and pod.status.phase not in TERMINAL_PHASES
    ]
    if state.spec.copies == 1:
        return None
    if node is None or not pods:
        return state.spec.fencing
    if not all(is_fenced(pod, node) for pod in pods):
        return VolumeFencing(has_unfenced_pods=True)
    return VolumeFencing(lease_seconds=int(max(map(lease_seconds, pods))))


def fencing_to_record(state: VolumeState) -> VolumeFencing | None:
    """Return the new `spec.fencing`. A deleted pod counts until its node has contacted the server again."""
    recorded = state.spec.fencing
    current = current_fencing(state)
    if recorded is None or current is None or state.lease_age_seconds < state.same_pods_seconds:
        return current
    return max(recorded, current, key=lambda each: (each.has_unfenced_pods, each.lease_seconds))


def have_pods_stopped(state: VolumeState) -> bool:
    """Return whether the primary is out of service, was removed, or has stopped its pods through fencing."""
    if state.is_written_off(state.primary):
        return True
    fencing = state.spec.fencing
    if state.is_online(state.primary) or fencing is None or fencing.has_unfenced_pods:
        return False
    # The server would renew the lease of any pod that is not being deleted.
    pods = (pod for pod in state.pods if pod.spec.node_name == state.primary)
    are_deleted = all(pod.metadata.deletion_timestamp for pod in pods)
    return are_deleted and state.lease_age_seconds >= fencing.lease_seconds
