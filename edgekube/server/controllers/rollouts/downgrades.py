"""Keeps an older revision from starting on the data that a newer one has written.

A node's goal can be older than its pod after a further change of the workload, because of a pin, or because
the pod has moved to a failed node. A pod with data then goes back only if it fails, or if its revision is
rolled back or undone. `recreation` covers the pods that are deleted. The functions in this module do no I/O.
"""

from collections.abc import Collection

from msgspec.structs import replace

from edgekube.api.edge.pod_rollouts import UPDATE_ANNOTATION
from edgekube.api.edge.staged_rollouts import writes_to_claim, writes_to_host
from edgekube.api.kinds.edgekube_rollouts_v1 import NodeProgress, StagedRolloutStatus
from edgekube.server.controllers.rollouts.members import Member
from edgekube.server.controllers.rollouts.observed import ObservedRollout, is_newer
from edgekube.server.controllers.rollouts.workload import Replica


def protected_pods(
    observed: ObservedRollout, member: Member, *, status: StagedRolloutStatus, goal: str
) -> set[str]:
    """Return the UIDs of a node's pods that keep their revision, although `goal` is an older one."""
    return {
        replica.pod.metadata.uid
        for replica in member.replicas
        if is_newer(status, replica.revision, than=goal)
        and not observed.workload.is_same_on(replica.node, replica.revision, goal)
        # A pin is an explicit decision about the node's own files, but a claim can arrive later.
        and (writes_to_claim(replica.pod.spec) or (writes_to_host(replica.pod.spec) and not member.pin))
        and not _is_given_up(observed, replica, member=member, status=status)
        # A download or a trial must be finished or canceled first.
        and not (replica.trial or UPDATE_ANNOTATION in replica.pod.metadata.annotations)
    }


def with_protection(node: NodeProgress, member: Member, *, protected: Collection[str]) -> NodeProgress:
    """Return a node's progress with an explanation if one of its pods keeps a newer revision."""
    kept = next((each for each in member.replicas if each.pod.metadata.uid in protected), None)
    if kept is None:
        return node
    if node.state == "Failed" and member.before.state == "Failed":
        # `_is_given_up` must not mistake a pod that has arrived later for the one that has failed.
        return replace(node, revision=member.before.revision)
    if node.reason:
        return node
    message = (
        f"Pod {kept.pod.metadata.name} keeps revision {kept.revision}, which has written to its volumes. "
        "To downgrade it, run `edgekube rollout undo`."
    )
    return replace(node, reason="NewerData", message=message)


def _is_given_up(
    observed: ObservedRollout, replica: Replica, *, member: Member, status: StagedRolloutStatus
) -> bool:
    had_returned = member.before.state == "Failed" and member.before.revision != status.revision
    return (
        replica.revision in status.withdrawn_revisions
        or (status.reason == "Aborted" and replica.revision != status.stable_revision)
        or (member.failure is not None and replica.revision == status.revision and not had_returned)
        or observed.is_failing(replica.pod)
        or (observed.has_crashed(replica.pod) and replica.revision != status.stable_revision)
    )
