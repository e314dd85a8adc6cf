"""Adds the rules for changes to the machines themselves to a staged rollout.

They apply only to the carrier that `edgekube.api.edge.host_changes` describes. The functions in this module
do no I/O.
"""

from collections.abc import Mapping, Sequence

from msgspec.structs import replace

from edgekube.api.edge.host_changes import PACKAGE, UPDATES, Request, is_carrier, request_of
from edgekube.api.edge.pod_rollouts import ROLLED_BACK
from edgekube.api.helpers.conditions import find_condition
from edgekube.api.helpers.node_labels import CONTROL_PLANE_LABELS
from edgekube.api.kinds.edgekube_rollouts_v1 import StagedRolloutStatus, Wave
from edgekube.lib.clock import parse_time
from edgekube.server.controllers.rollouts.health import is_pull_delayed
from edgekube.server.controllers.rollouts.members import LOST, Member
from edgekube.server.controllers.rollouts.observed import ObservedRollout, attempt_id
from edgekube.server.controllers.rollouts.steps import cannot_start, node_message
from edgekube.server.controllers.rollouts.waves import Candidate, assign_waves
from edgekube.server.controllers.rollouts.workload import Replica, Workload

RESTART_SECONDS = 600.0
"""The time for which a node may be offline during its trial, for a reboot or for its own rollback."""
SERVER_WAVE = "server/"
"""The prefix of the wave of one server. The name of a policy's wave cannot contain a slash."""


def is_server(observed: ObservedRollout, node: str) -> bool:
    """Return whether updating a node's pod restarts a server."""
    return (
        is_carrier(observed.workload.owner.metadata)
        and node in observed.nodes
        and not observed.nodes[node].metadata.labels.keys().isdisjoint(CONTROL_PLANE_LABELS)
    )


def with_server_waves(
    observed: ObservedRollout,
    waves: Sequence[Wave],
    *,
    members: Mapping[str, Member],
    status: StagedRolloutStatus,
) -> list[Wave]:
    """Give each server a wave of its own, so that the servers keep their quorum.

    The servers get a new version first, because an agent must not be newer than its server. They get any
    other change last, because a failure costs the most there.
    """
    affected = [name for name, member in members.items() if not (member.pin or member.is_unaffected)]
    servers = [Wave(name=SERVER_WAVE + name) for name in affected if is_server(observed, name)]
    if not servers:
        return list(waves)
    if len(servers) == len(affected):
        return servers
    workload = observed.workload
    is_upgrade = _adds(workload, status.revision, kind=PACKAGE, since=status.previous_revision)
    return [*servers, *waves] if is_upgrade else [*waves, *servers]


def assign_with_servers(waves: Sequence[Wave], nodes: Sequence[Candidate], *, current: int) -> dict[str, str]:
    """Assign each server to its own wave, if it has one, and the other nodes as `assign_waves` does."""
    names = {wave.name for wave in waves}
    servers = {node.name: SERVER_WAVE + node.name for node in nodes if SERVER_WAVE + node.name in names}
    shared = [wave for wave in waves if not wave.name.startswith(SERVER_WAVE)]
    others = [node for node in nodes if node.name not in servers]
    return servers | assign_waves(shared, others, current=sum(wave in shared for wave in waves[:current]))


def with_unproven_nodes(
    workload: Workload, status: StagedRolloutStatus, *, old: StagedRolloutStatus
) -> StagedRolloutStatus:
    """Return the status of a new rollout, with the nodes whose security updates have passed no wave.

    These updates cannot be undone. Their nodes are therefore remembered through any other change, and go
    first in the next rollout that installs security updates. `old` is the status of the previous rollout.
    """
    has_passed = any(wave.phase == "Complete" for wave in old.waves)
    is_unproven = not has_passed and _adds(workload, old.revision, kind=UPDATES, since=old.stable_revision)
    unproven = tuple(
        node.name for node in old.nodes if node.name in old.unproven_nodes or (is_unproven and node.has_begun)
    )
    if not _adds(workload, status.revision, kind=UPDATES, since=old.stable_revision):
        return replace(status, unproven_nodes=unproven)
    nodes = tuple(replace(node, has_begun=True) if node.name in unproven else node for node in status.nodes)
    return replace(status, nodes=nodes, unproven_nodes=())


def catches_up_after_rollback(
    observed: ObservedRollout, member: Member, *, status: StagedRolloutStatus
) -> bool:
    """Return whether a node must get the stable revision, although a later one was rolled back.

    The owner may make no further change for months, and the node may have missed security updates.
    """
    return (
        is_carrier(observed.workload.owner.metadata)
        and status.phase == "RolledBack"
        and member.fallback != status.stable_revision
        and bool(member.replicas)
        and not (member.pin or member.has_started or member.must_go_back)
    )


def failure_after_rollback(
    observed: ObservedRollout, members: Mapping[str, Member], *, status: StagedRolloutStatus
) -> str:
    """Return a sentence about a node that has failed to catch up after a rollback, or else ""."""
    failed = (attempt_id(status, status.stable_revision), ROLLED_BACK)
    sentences = (
        f"Node {name} failed to catch up: {node_message(trial.message, trial.id)}"
        for name, member in members.items()
        if catches_up_after_rollback(observed, member, status=status)
        for replica in member.replicas
        if (trial := replica.trial) and (trial.id, trial.state) == failed
    )
    return next(sentences, "")


def must_run_first(observed: ObservedRollout, replica: Replica) -> bool:
    """Return whether a new carrier must start before it is replaced.

    A machine treats the first request that it reads as older than itself, and never undoes its changes.
    A pod that is recreated would also have neither a trial nor a maintenance window.
    """
    pod = replica.pod
    if not is_carrier(observed.workload.owner.metadata) or replica.trial or observed.is_ready(pod):
        return False
    has_failed = observed.health[pod.metadata.uid].restarts or observed.is_down(pod) or cannot_start(pod)
    return is_pull_delayed(pod) or not has_failed


def remaining_restart_seconds(observed: ObservedRollout, member: Member) -> float:
    """Return for how much longer a change to its machine explains why a node is offline, or else 0."""
    if member.doubt != LOST or not is_carrier(observed.workload.owner.metadata):
        return 0.0
    ready = find_condition(member.node.status.conditions, "Ready")
    if not (ready and ready.last_transition_time and any(each.is_on_trial for each in member.replicas)):
        return 0.0
    # The node's clock may be ahead, which must not extend the time.
    elapsed = abs(parse_time(observed.timestamp) - parse_time(ready.last_transition_time))
    return max(0.0, RESTART_SECONDS - elapsed)


def _adds(workload: Workload, revision: str, *, kind: str, since: str) -> bool:
    """Return whether a revision has a change of one kind that the revision `since` lacks."""
    return bool(_change_ids(workload, revision, kind=kind) - _change_ids(workload, since, kind=kind))


def _change_ids(workload: Workload, revision: str, *, kind: str) -> set[str]:
    request = request_of(workload.template_of(revision).metadata) if revision in workload.revisions else None
    return {each.id for each in (request or Request()).changes if each.kind == kind}
