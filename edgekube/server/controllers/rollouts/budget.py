"""Compares the nodes that a revision has harmed, or may have harmed, with the policy's `maxFailures`.

The same budget applies to the waves and to the nodes that catch up later. The functions in this module do no
I/O.
"""

from collections.abc import Mapping
from dataclasses import replace
from typing import NamedTuple

from edgekube.api.edge.board_annotations import CONNECTION_ANNOTATION, INTERMITTENT
from edgekube.api.edge.staged_rollouts import AWAITS_REPAIR, NODE_LOST, writes_to_claim
from edgekube.api.intstr import scaled
from edgekube.api.kinds.edgekube_rollouts_v1 import StagedRolloutStatus
from edgekube.api.types import core_v1
from edgekube.server.controllers.rollouts.host_changes import remaining_restart_seconds
from edgekube.server.controllers.rollouts.members import LOST, UNHEALTHY, Member, Obstacle
from edgekube.server.controllers.rollouts.observed import ObservedRollout
from edgekube.server.controllers.rollouts.summary import Halt

_NEVER_STABLE = -1
"""The rank of a fallback that a node got only through a pin."""


class MissedFailure(NamedTuple):
    """The nodes that still work because they have never got a revision which now fails."""

    older_nodes: frozenset[str]
    broken_node: str
    """The failing node that exceeds the budget, or "" if there is none."""


def excused_nodes(members: Mapping[str, Member]) -> set[str]:
    """Return the failed nodes that did not work before either, unless that is true of all nodes."""
    testers = {name: member for name, member in members.items() if not (member.pin or member.is_unaffected)}
    if all(member.was_down for member in testers.values()):
        return set()
    return {name for name, member in testers.items() if member.failure and member.was_down}


def missed_failure(
    observed: ObservedRollout, members: Mapping[str, Member], *, status: StagedRolloutStatus
) -> MissedFailure:
    """Find the working nodes that have missed a stable revision which now fails on too many others."""
    ranks = {revision: rank for rank, revision in enumerate(status.stable_order)}
    # `hold` covers the nodes on which the current revision is failing.
    broken = {
        name: ranks.get(member.fallback, _NEVER_STABLE)
        for name, member in members.items()
        if member.needs_repair and not member.pin and member.fallback != observed.workload.revision
    }
    excess = sorted(broken, key=broken.__getitem__, reverse=True)[_allowed(observed, members) :]
    if not excess:
        return MissedFailure(frozenset(), "")
    older = frozenset(
        name
        for name, member in members.items()
        if not member.needs_repair and ranks.get(member.fallback, _NEVER_STABLE) < broken[excess[0]]
    )
    return MissedFailure(older, excess[0])


def with_older_nodes_kept(
    observed: ObservedRollout, members: Mapping[str, Member], *, missed: MissedFailure
) -> dict[str, Member]:
    """Return the members, with an obstacle for each older node that is due for the new revision.

    The new revision may contain the same fault, and a node that was already broken cannot stop it. An older
    node therefore waits until the broken nodes work again. Like an offline node, it then catches up.
    """
    if not missed.older_nodes:
        return dict(members)
    broken = missed.broken_node
    obstacle = Obstacle(
        AWAITS_REPAIR,
        f"The node keeps its version, because the later revision {members[broken].fallback} has failed on "
        f"node {broken}. It is updated when the app has worked there for the policy's soakSeconds. If the "
        f"fault is that node's own, run `{_command(observed, 'pin', broken)}`.",
    )

    def is_due(member: Member) -> bool:
        return member.is_testing and not (member.has_started or member.outage or member.must_go_back)

    return {
        name: replace(member, outage=obstacle) if name in missed.older_nodes and is_due(member) else member
        for name, member in members.items()
    }


def excess_failure(observed: ObservedRollout, members: Mapping[str, Member]) -> str:
    """Return a sentence about a failed node if more nodes have failed than the policy allows, or else ""."""
    failed = _failures(members)
    if observed.policy is None or len(failed) <= _allowed(observed, members):
        return ""
    return _describe(*failed[0])


def total_failure(members: Mapping[str, Member]) -> str:
    """Return a sentence about a failed node if all nodes have failed, or else ""."""
    failed = _failures(members)
    return _describe(*failed[0]) if failed and len(failed) == len(members) else ""


def hold(observed: ObservedRollout, members: Mapping[str, Member]) -> Halt | None:
    """Return the reason to wait if the budget would be exceeded should all doubtful nodes fail."""
    if not any(member.is_testing for member in members.values()):
        return None
    doubts = {name: member.doubt for name, member in members.items() if member.doubt}
    if not doubts or len(_failures(members)) + len(doubts) <= _allowed(observed, members):
        return _unfinished_soak(observed, members)
    for name, doubt in doubts.items():
        is_expected = doubt == LOST and members[name].before.soaked and is_intermittent(members[name].node)
        if doubt.reason != UNHEALTHY and not (
            is_expected or remaining_restart_seconds(observed, members[name])
        ):
            message = (
                f"No further node is updated, because the revision may have harmed node {name}. "
                f"{doubt.message} {_remedy(observed, members[name])}"
            )
            return Halt("Blocked", NODE_LOST, message)
    name, doubt = next(iter(doubts.items()))
    return Halt("Progressing", "WaitingForNodes", f"The rollout waits for node {name}. {doubt.message}")


def _remedy(observed: ObservedRollout, member: Member) -> str:
    """Name the owner's decision, which also releases the claims of `recreation.stranded_claims`."""
    status = observed.rollout.status
    may_have_claim = not member.replicas or any(writes_to_claim(each.pod.spec) for each in member.replicas)
    if not (member.doubt == LOST and may_have_claim and status.data_revisions):
        return "To continue without that node, pin it or raise maxFailures."
    return (
        "Its pods with volumes are not replaced. To start them on another node with the new revision, run "
        f"`{_command(observed, 'pin', member.before.name)}`. To start the previous revision "
        f"on their data, run `{_command(observed, 'abort')}`."
    )


def _command(observed: ObservedRollout, subcommand: str, *nodes: str) -> str:
    owner = observed.workload.owner
    target = f"{owner.kind.lower()}/{owner.metadata.name}"
    return " ".join(("edgekube rollout", subcommand, target, *nodes, "-n", owner.metadata.namespace))


def excess_losses(members: Mapping[str, Member], halt: Halt | None) -> frozenset[str]:
    """Return the offline nodes because of which `hold` has blocked the rollout with `halt`."""
    is_blocked = halt is not None and halt.reason == NODE_LOST
    return frozenset(name for name, member in members.items() if is_blocked and member.doubt == LOST)


def is_intermittent(node: core_v1.Node) -> bool:
    """Return whether the owner has declared that outages of a node are normal."""
    return node.metadata.annotations.get(CONNECTION_ANNOTATION) == INTERMITTENT


def superseded_canaries(observed: ObservedRollout, members: Mapping[str, Member]) -> set[str]:
    """Return the online nodes that lack their own edit, and still soak what other nodes would get."""
    workload = observed.workload
    testers = {name: member for name, member in members.items() if member.is_testing}
    soaking = [
        replica
        for member in testers.values()
        if not (member.must_go_back or member.is_carried_over)
        for replica in member.replicas
        if replica.revision not in {member.fallback, workload.revision} and _is_soaking(observed, replica.pod)
    ]
    shared = {
        revision
        for revision in {replica.revision for replica in soaking}
        if any(workload.is_same_on(name, revision, workload.revision) for name in testers)
    }
    return {replica.node for replica in soaking if replica.revision in shared}


def _is_soaking(observed: ObservedRollout, pod: core_v1.Pod) -> bool:
    if observed.is_ready(pod):
        return observed.soaked_seconds(pod) < observed.soak_seconds
    return observed.is_unready(pod)


def _unfinished_soak(observed: ObservedRollout, members: Mapping[str, Member]) -> Halt | None:
    """Wait for the wave that the previous rollout has left, so that an edit cannot cut its soak short."""
    canaries = superseded_canaries(observed, members)
    for name in sorted(canaries):
        member = members[name]
        if member.outage and any(observed.is_failing(replica.pod) for replica in member.replicas):
            message = f"Node {name} has an unstable pod, and cannot be updated. {member.outage.message}"
            return Halt("Blocked", "Stalled", message)
    for name, member in members.items():
        is_soaking = member.is_carried_over and not (member.before.soaked or member.failure or member.outage)
        if is_soaking or (member.outage and name in canaries):
            return Halt("Progressing", "", f"Node {name} must finish its soak first.")
    return None


def _failures(members: Mapping[str, Member]) -> list[tuple[str, Obstacle]]:
    excused = excused_nodes(members)
    return [
        (name, member.failure)
        for name, member in members.items()
        if member.failure and not member.is_unaffected and name not in excused
    ]


def _describe(name: str, failure: Obstacle) -> str:
    return f"Node {name} failed: {failure.message}"


def _allowed(observed: ObservedRollout, members: Mapping[str, Member]) -> int:
    affected = sum(not member.is_unaffected for member in members.values())
    return scaled(observed.rules.max_failures, affected, round_up=False)
