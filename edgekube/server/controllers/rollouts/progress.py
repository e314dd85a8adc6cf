"""Describes the progress of one node in a staged rollout.

The functions in this module do no I/O.
"""

from collections.abc import Mapping

from edgekube.api.kinds.edgekube_rollouts_v1 import (
    NodeProgress,
    NodeState,
    StagedRolloutStatus,
)
from edgekube.server.controllers.rollouts.members import Member
from edgekube.server.controllers.rollouts.observed import ObservedRollout, is_in_progress
from edgekube.server.controllers.rollouts.steps import (
    Decision,
    Goal,
)

_URGENCY = ("Failed", "Switching", "Downloading", "Waiting")


def node_progress(
    observed: ObservedRollout,
    member: Member,
    *,
    status: StagedRolloutStatus,
    goal: Goal,
    decisions: Mapping[str, Decision],
) -> NodeProgress:
    """Describe the state of one node, apart from its wave."""
    pods = [replica.pod for replica in member.replicas]
    revisions = sorted(
        {replica.revision for replica in member.replicas}, key=lambda each: each == goal.revision
    )
    open_decisions = (decisions[pod.metadata.uid] for pod in pods if pod.metadata.uid in decisions)
    decision = min(open_decisions, key=lambda each: _URGENCY.index(each.state), default=None)
    is_updated = revisions == [status.revision] and decision is None
    is_ready = all(map(observed.is_ready, pods))
    soak_seconds = max(observed.rules.soak_seconds, observed.min_ready_seconds)
    has_soaked = bool(member.before and member.before.soaked) or (
        is_in_progress(status)
        and is_updated
        and is_ready
        and member.outage is None
        and all(observed.age(pod) >= soak_seconds for pod in pods)
    )
    if member.failure:
        decision = Decision("Failed", *member.failure)
    elif member.pin:
        decision = _pinned(member, decision, is_known=member.pin in status.revisions)
    elif member.outage:
        decision = Decision("Offline", *member.outage)
    elif decision and (goal.revision != status.revision or decision.state == "Failed"):
        decision = decision._replace(state="Reverting")
    elif decision is None:
        is_due = goal.revision == status.revision
        decision = _settled(status, is_due=is_due, is_ready=is_updated and is_ready, has_soaked=has_soaked)
    return NodeProgress(
        name=member.node.metadata.name,
        state=decision.state,
        revision=next(iter(revisions), ""),
        reason=decision.reason,
        message=decision.message,
        soaked=has_soaked and not member.failure and not member.pin,
    )


def _pinned(member: Member, decision: Decision | None, *, is_known: bool) -> Decision:
    if not is_known:
        return Decision("Pinned", "UnknownRevision", f"The workload has no revision {member.pin}.")
    if decision is not None and member.outage:
        return Decision("Pinned", *member.outage)
    if decision is not None:
        return decision._replace(state="Pinned")
    return Decision("Pinned", "", f"The node is pinned to revision {member.pin}.")


def _settled(status: StagedRolloutStatus, *, is_due: bool, is_ready: bool, has_soaked: bool) -> Decision:
    """Describe a usable node whose pods need no change."""
    if not is_due:
        return Decision("Pending", "", "")
    if not is_ready:
        state: NodeState = "Switching" if is_in_progress(status) and not has_soaked else "Updated"
        return Decision(state, "NotReady", "The pod is not ready.")
    if is_in_progress(status) and not has_soaked:
        return Decision("Updated", "Soaking", "The pod must stay ready for the soak time.")
    return Decision("Updated", "", "")
