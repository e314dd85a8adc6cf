"""Compares the nodes that a revision has harmed, or may have harmed, with the policy's `maxFailures`.

The same budget applies to the waves and to the nodes that catch up later. The functions in this module do no
I/O.
"""

from collections.abc import Mapping

from edgekube.api.edge.board_annotations import CONNECTION_ANNOTATION, INTERMITTENT
from edgekube.api.intstr import scaled
from edgekube.api.types import core_v1
from edgekube.server.controllers.rollouts.members import LOST, UNHEALTHY, Member
from edgekube.server.controllers.rollouts.observed import ObservedRollout
from edgekube.server.controllers.rollouts.summary import Halt


def excess_failure(observed: ObservedRollout, members: Mapping[str, Member]) -> str:
    """Return a sentence about a failed node if more nodes have failed than the policy allows, or else ""."""
    failed = [(name, member.failure) for name, member in members.items() if member.failure]
    if observed.policy is None or len(failed) <= _allowed(observed, members):
        return ""
    name, failure = failed[0]
    return f"Node {name} failed: {failure.message}"


def hold(observed: ObservedRollout, members: Mapping[str, Member]) -> Halt | None:
    """Return the reason to wait if the budget would be exceeded should all doubtful nodes fail."""
    doubts = {name: member.doubt for name, member in members.items() if member.doubt}
    failed = sum(member.failure is not None for member in members.values())
    if not doubts or failed + len(doubts) <= _allowed(observed, members):
        return None
    for name, doubt in doubts.items():
        is_expected = doubt == LOST and members[name].before.soaked and is_intermittent(members[name].node)
        if doubt.reason != UNHEALTHY and not is_expected:
            message = (
                f"No further node is updated, because the revision may have disconnected node {name}. "
                f"{doubt.message} To continue without that node, pin it or raise maxFailures."
            )
            return Halt("Blocked", "NodeLost", message)
    name, doubt = next(iter(doubts.items()))
    return Halt("Progressing", "WaitingForNodes", f"The rollout waits for node {name}. {doubt.message}")


def is_intermittent(node: core_v1.Node) -> bool:
    """Return whether the owner has declared that outages of a node are normal."""
    return node.metadata.annotations.get(CONNECTION_ANNOTATION) == INTERMITTENT


def _allowed(observed: ObservedRollout, members: Mapping[str, Member]) -> int:
    affected = sum(not member.is_unaffected for member in members.values())
    return scaled(observed.rules.max_failures, affected, round_up=False)
