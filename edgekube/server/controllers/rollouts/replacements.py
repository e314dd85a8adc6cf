"""Decides which deleted pods are replaced on their own node, with the revision that this node must run.

Any other new pod gets the stable revision, on any node. The functions in this module do no I/O.
"""

from collections.abc import Collection, Mapping, Sequence

from msgspec.structs import replace

from edgekube.api.edge.staged_rollouts import PREVIOUS_POD_ANNOTATION, writes_to_claim, writes_to_host
from edgekube.api.helpers.node_affinity import matches_node
from edgekube.api.helpers.taints import NO_EXECUTE, NO_SCHEDULE, UNSCHEDULABLE, find_untolerated_taint
from edgekube.api.kinds.edgekube_rollouts_v1 import StagedRolloutStatus
from edgekube.api.types import apps_v1, core_v1
from edgekube.server.controllers.nodes.health import is_node_ready
from edgekube.server.controllers.rollouts.members import Member
from edgekube.server.controllers.rollouts.observed import ObservedRollout, is_newer
from edgekube.server.controllers.rollouts.steps import Action, Goal, Step
from edgekube.server.controllers.rollouts.workload import Replica, Workload


def owed_pods(
    observed: ObservedRollout, replicas: Sequence[Replica], *, status: StagedRolloutStatus
) -> dict[str, str]:
    """Return the node of each recorded pod that is gone and has not been created again, by pod name."""
    workload = observed.workload
    present = {
        name
        for replica in replicas
        for name in (replica.pod.metadata.name, replica.pod.metadata.annotations.get(PREVIOUS_POD_ANNOTATION))
    }
    gone = {
        name: node
        for name, node in (status.local_replacements | status.replacements).items()
        if name not in present and (name not in status.local_replacements or _accepts_pod(observed, node))
    }
    if workload.daemon_nodes is None:
        return gone if workload.missing > 0 else {}
    empty = workload.daemon_nodes - {replica.node for replica in replicas}
    return {name: node for name, node in gone.items() if node in empty}


def _accepts_pod(observed: ObservedRollout, name: str) -> bool:
    node = observed.nodes.get(name)
    if node is None or not is_node_ready(node):
        return False
    spec = observed.workload.new_pod(observed.workload.revision, name).spec
    # The taint of a cordon can arrive after the eviction.
    cordon = [core_v1.Taint(key=UNSCHEDULABLE, effect=NO_SCHEDULE)] if node.spec.unschedulable else []
    taint = find_untolerated_taint((*node.spec.taints, *cordon), spec.tolerations, (NO_SCHEDULE, NO_EXECUTE))
    return taint is None and matches_node(spec, name, node.metadata.labels)


def pods_with_state(
    observed: ObservedRollout,
    replicas: Sequence[Replica],
    *,
    status: StagedRolloutStatus,
    goals: Mapping[str, Goal],
    protected: Collection[str],
) -> list[Replica]:
    """Return the pods, such as a database, whose version must not change only because they were deleted."""

    def revision(replica: Replica) -> str:
        return replica.revision if replica.pod.metadata.uid in protected else goals[replica.node].revision

    return [
        replica
        for replica in replicas
        if replica.node in goals
        and _has_state(observed.workload, replica, status=status)
        and revision(replica) != status.stable_revision
    ]


def _has_state(workload: Workload, replica: Replica, *, status: StagedRolloutStatus) -> bool:
    """Return whether a pod's replacement should inherit its node. `recreation` covers the data in claims."""
    if isinstance(workload.owner, apps_v1.Deployment):
        is_unfinished = is_newer(status, replica.revision, than=status.stable_revision)
        return (is_unfinished or replica.revision == workload.revision) and any(
            each.host_path for each in replica.pod.spec.volumes
        )
    return isinstance(workload.owner, apps_v1.StatefulSet)


def with_replacements(
    status: StagedRolloutStatus,
    owed: Mapping[str, str],
    *,
    inherited: Sequence[Replica],
    steps: Sequence[Step],
    members: Mapping[str, Member],
    older_nodes: Collection[str],
    is_catch_up_held: bool,
) -> StagedRolloutStatus:
    """Return a status that records the pods whose replacements must get the revisions of their nodes.

    While a node must keep an older revision, all pods are recorded. Another replacement could otherwise take
    its place on that node, or a broken node could leave the rollout and so release it.

    Args:
        status: The status with the stored entries.
        owed: The result of `owed_pods`.
        inherited: The result of `pods_with_state`.
        steps: The planned steps.
        members: The nodes of the rollout.
        older_nodes: The nodes that have missed a revision which now fails.
        is_catch_up_held: Whether no further node may get the stable revision.
    """
    kept = [
        member
        for name, member in members.items()
        if name in older_nodes or (is_catch_up_held and member.is_testing)
        if not member.pin and (member.outage is None or member.awaits_repair)
    ]
    older = [
        replica
        for member in kept
        for replica in member.replicas
        if replica.revision == member.fallback and not replica.is_on_trial
    ]
    portable = [each for each in (*inherited, *older) if not _needs_own_files(each, members[each.node])]
    anywhere = _nodes([*portable, *(step.replica for step in steps if step.action is Action.RECREATE)])
    everyone = [replica for member in members.values() for replica in member.replicas]
    local = _nodes(everyone if kept else inherited)
    local |= {name: node for name, node in owed.items() if name in status.local_replacements}
    return replace(
        status,
        replacements=dict(owed) | anywhere,
        local_replacements={name: node for name, node in local.items() if name not in anywhere},
    )


def _needs_own_files(replica: Replica, member: Member) -> bool:
    """Return whether a pod's old revision might find the files of a newer one on another node."""
    spec = replica.pod.spec
    return replica.revision == member.fallback and writes_to_host(spec) and not writes_to_claim(spec)


def _nodes(replicas: Sequence[Replica]) -> dict[str, str]:
    return {replica.pod.metadata.name: replica.node for replica in replicas}
