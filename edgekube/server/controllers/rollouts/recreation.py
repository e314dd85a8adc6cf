"""Records what a pod's replacement must inherit, because the pod itself is gone when that is created.

The functions in this module do no I/O.
"""

from collections import defaultdict
from collections.abc import Collection, Sequence

from msgspec.structs import replace

from edgekube.api.edge.offline_pods import offline_reason
from edgekube.api.edge.offline_policy import REPLACEABLE
from edgekube.api.edge.pod_rollouts import ROLLED_BACK
from edgekube.api.edge.staged_rollouts import writes_to_host
from edgekube.api.helpers.pod_references import pod_claims
from edgekube.api.kinds.edgekube_rollouts_v1 import StagedRolloutStatus
from edgekube.api.types import core_v1
from edgekube.server.controllers.daemonset.daemon_pods import pin_to_node
from edgekube.server.controllers.rollouts.members import LOST
from edgekube.server.controllers.rollouts.observed import attempt_id
from edgekube.server.controllers.rollouts.steps import REPLACEMENTS, Action, Step, needs_scheduler
from edgekube.server.controllers.rollouts.workload import Destination, Workload, is_uncommitted, replicas_of
from edgekube.server.scheduler.placement import tolerating_closure

_HOST_PREFIX = "node/"


def with_inheritance(
    status: StagedRolloutStatus, workload: Workload, *, steps: Sequence[Step]
) -> StagedRolloutStatus:
    """Return a status whose `data_revisions` and `returning_pods` account for the planned steps."""
    present = {replica.pod.metadata.name for replica in replicas_of(workload)}
    returning = (set(status.returning_pods) - present) | {
        step.replica.pod.metadata.name
        for step in steps
        if step.action is Action.RECREATE
        and workload.fit_of(step.replica, step.goal.revision).destination is Destination.RETURN
    }
    return replace(
        status,
        returning_pods=tuple(sorted(returning & status.replacements.keys())),
        data_revisions=_data_revisions(status, workload, steps=steps) if status.reason != "Aborted" else {},
    )


def _data_revisions(
    status: StagedRolloutStatus, workload: Workload, *, steps: Sequence[Step]
) -> dict[str, str]:
    starting = {
        step.replica.pod.metadata.uid: step.goal.revision for step in steps if step.action in REPLACEMENTS
    }
    rollout_id = attempt_id(status, status.revision)
    lost = lost_nodes(status)
    users = defaultdict(list)
    for replica in replicas_of(workload):
        # A node that loses its connection during a trial goes back, so a replacement does the same.
        if replica.node in lost and is_uncommitted(replica.pod):
            continue
        trial = None if replica.node in lost else replica.trial
        is_on_trial = trial is not None and trial.id == rollout_id and trial.state != ROLLED_BACK
        revision = starting.get(
            replica.pod.metadata.uid, status.revision if is_on_trial else replica.revision
        )
        for key, is_ephemeral in pod_claims(replica.pod):
            if not is_ephemeral and offline_reason(replica.pod) != REPLACEABLE:
                users[key.name].append(revision)
        if replica.node and writes_to_host(replica.pod.spec):
            users[_HOST_PREFIX + replica.node].append(revision)

    def number(revision: str) -> int:
        return workload.revisions.get(revision, 0)

    # While an older version still shares a claim, a new pod must not skip the waves because of that claim.
    found = status.data_revisions | {claim: min(revisions, key=number) for claim, revisions in users.items()}
    return {
        claim: revision
        for claim, revision in found.items()
        if number(revision) > number(status.stable_revision)
        and revision not in status.withdrawn_revisions
        # The waves already give the current revision to such a node, and each entry costs a write.
        and not (claim.startswith(_HOST_PREFIX) and revision == status.revision)
    }


def lost_nodes(status: StagedRolloutStatus) -> set[str]:
    """Return the nodes that went offline after they began to switch."""
    return {node.name for node in status.nodes if node.reason == LOST.reason}


def stranded_claims(
    status: StagedRolloutStatus, workload: Workload, *, lost: Collection[str]
) -> frozenset[str]:
    """Return the claims that get no new pod until the `lost` nodes return, or the owner decides.

    The revision that has written their data may disconnect the next node too, and an older one may damage
    that data.
    """
    left = [pod for pod in workload.pods if pod.spec.node_name in lost]
    if set(lost) - {pod.spec.node_name for pod in left}:
        # A pod has been removed by force, so its claims are unknown.
        return frozenset(status.data_revisions)
    return frozenset(status.data_revisions.keys() & {key.name for pod in left for key, _ in pod_claims(pod)})


def host_revision(status: StagedRolloutStatus, node: str) -> str:
    """Return the revision that the data in a node's hostPath volumes requires, or "" if it requires none."""
    return status.data_revisions.get(_HOST_PREFIX + node, "")


def data_revision(status: StagedRolloutStatus, pod: core_v1.Pod) -> str:
    """Return the revision that the data in a new pod's claims requires, or "" if it requires none."""
    found = filter(None, (status.data_revisions.get(key.name) for key, _ in pod_claims(pod)))
    return max(found, key=lambda revision: status.revisions.get(revision, 0), default="")


def returning_to(pod: core_v1.Pod, node: str) -> core_v1.Pod:
    """Return a copy of a new pod that runs on `node` despite a cordon or a taint, and on no other node."""
    if not needs_scheduler(pod):
        # This leaves no affinity in the pod that would keep its volumes from moving later.
        return replace(pod, spec=replace(pod.spec, node_name=node))
    return tolerating_closure(
        replace(pod, spec=replace(pod.spec, affinity=pin_to_node(pod.spec.affinity, node)))
    )
