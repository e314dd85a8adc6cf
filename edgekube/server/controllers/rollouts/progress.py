"""Describes the progress of one node in a staged rollout.

The functions in this module do no I/O.
"""

from collections.abc import Mapping

from edgekube.api.edge.host_changes import is_carrier
from edgekube.api.edge.pod_rollouts import DOWNLOAD_BLOCKED, DOWNLOAD_FAILED, ROLLED_BACK
from edgekube.api.edge.staged_rollouts import NODE_OFFLINE, UNSCHEDULABLE
from edgekube.api.kinds.edgekube_rollouts_v1 import (
    NodeProgress,
    NodeState,
    StagedRolloutStatus,
)
from edgekube.server.controllers.rollouts.members import LOST, NOT_DOWNLOADED, Member
from edgekube.server.controllers.rollouts.observed import PROOF_SECONDS, ObservedRollout, is_in_progress
from edgekube.server.controllers.rollouts.steps import (
    Decision,
    Goal,
)

_URGENCY = ("Failed", "Switching", "Downloading", "Waiting")
_DEAD_ENDS = frozenset({ROLLED_BACK, DOWNLOAD_FAILED, DOWNLOAD_BLOCKED, UNSCHEDULABLE, "ConfigMissing"})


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
    has_soaked = member.before.soaked or (
        is_soak_over(observed, member) and member.before.name in observed.responded
    )
    is_proven = member.before.proven or (
        member.is_testing and has_soaked and member.is_ready_for(observed.soak_seconds + PROOF_SECONDS)
    )
    is_stuck = goal.revision == member.fallback and decision is not None and decision.reason in _DEAD_ENDS
    if member.failure:
        decision = Decision("Failed", *member.failure)
    elif member.pin:
        decision = _pinned(member, decision, is_known=member.pin in status.revisions)
    elif member.outage:
        is_offline = member.outage.reason in {NODE_OFFLINE, LOST.reason}
        decision = Decision("Offline" if is_offline else "Deferred", *member.outage)
    elif member.lacks_images:
        decision = Decision("Waiting", *NOT_DOWNLOADED)
    elif decision and (goal.revision != status.revision or decision.state == "Failed"):
        decision = decision._replace(state="Reverting")
    elif decision is None:
        is_due = goal.revision == status.revision
        decision = _settled(
            is_due=is_due, is_ready=is_updated and is_ready, is_soaking=member.is_testing and not has_soaked
        )
    return NodeProgress(
        name=member.node.metadata.name,
        state=decision.state,
        revision=next(iter(revisions), ""),
        reason=decision.reason,
        message=decision.message,
        soaked=has_soaked and not member.failure and not member.pin,
        proven=is_proven and not member.failure and not member.pin,
        carried_over=member.is_carried_over and is_in_progress(status),
        has_run=member.before.has_run or any(pod.status.phase == "Running" for pod in pods),
        settled_boot=""
        if {goal.revision, *revisions} == {member.fallback}
        else _settled_boot(observed, member),
        was_down=member.was_down,
        needs_repair=member.needs_repair,
        has_begun=not (has_soaked or member.failure) and _has_begun(observed, member, decision=decision),
        fallback_revision=member.fallback,
        fallback_failed=member.must_go_back and (is_stuck or member.before.fallback_failed),
    )


def is_soak_over(observed: ObservedRollout, member: Member) -> bool:
    """Return whether a node passes its soak as soon as it has responded to a ping."""
    return member.is_testing and member.is_ready_for(observed.soak_seconds)


def _has_begun(observed: ObservedRollout, member: Member, *, decision: Decision) -> bool:
    """Return whether a machine may have a part of its change, which outlasts the pod that has applied it."""
    is_switching = decision.state == "Switching" and decision.reason != "Canceling"
    # The start of a node that has an outage can be a guess, which must end when the node returns.
    has_started = member.has_started and not member.outage
    return member.before.has_begun or (
        is_carrier(observed.workload.owner.metadata) and member.is_testing and (has_started or is_switching)
    )


def _settled_boot(observed: ObservedRollout, member: Member) -> str:
    """Return the ID by which a restarted server recognizes that the node has not just booted too."""
    states = (observed.health[replica.pod.metadata.uid] for replica in member.replicas)
    settled = (each.boot_id for each in states if each.boot_id and observed.now >= each.excused_until)
    return next(settled, member.before.settled_boot)


def _pinned(member: Member, decision: Decision | None, *, is_known: bool) -> Decision:
    if not is_known:
        return Decision("Pinned", "UnknownRevision", f"The workload has no revision {member.pin}.")
    if member.outage and (decision is not None or member.outage.reason == NODE_OFFLINE):
        return Decision("Pinned", *member.outage)
    if decision is not None:
        return decision._replace(state="Pinned")
    return Decision("Pinned", "", f"The node is pinned to revision {member.pin}.")


def _settled(*, is_due: bool, is_ready: bool, is_soaking: bool) -> Decision:
    """Describe a usable node whose pods need no change."""
    if not is_due:
        return Decision("Pending", "", "")
    if not is_ready:
        state: NodeState = "Switching" if is_soaking else "Updated"
        return Decision(state, "NotReady", "The pod is not ready.")
    if is_soaking:
        return Decision("Updated", "Soaking", "The pod must stay ready for the soak time.")
    return Decision("Updated", "", "")
