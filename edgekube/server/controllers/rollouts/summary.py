"""Derives the phases of a rollout and of its waves from the progress of its nodes.

The functions in this module do no I/O.
"""

from collections.abc import Sequence
from typing import NamedTuple

from msgspec.structs import replace

from edgekube.api.edge.staged_rollouts import AWAITS_REPAIR, NO_USABLE_NODE, NODE_OFFLINE, SKIPPED_NODE_STATES
from edgekube.api.kinds.edgekube_rollouts_v1 import (
    NodeProgress,
    Phase,
    StagedRolloutStatus,
    WavePhase,
    WaveStatus,
)
from edgekube.server.controllers.rollouts.observed import is_in_progress


class Halt(NamedTuple):
    """The reason why a rollout does not continue."""

    phase: Phase
    reason: str
    message: str


class Evidence(NamedTuple):
    """The facts that decide whether a wave may finish. They are not stored, so they cannot go stale."""

    successes: frozenset[str]
    """The online nodes that have passed the soak, and on which the new revision still works."""
    is_confirmed: bool
    """Whether all updated nodes that seem to be online have just responded to a ping."""
    intermittent: frozenset[str] = frozenset()
    """The nodes whose outages are normal."""


def rolled_back(status: StagedRolloutStatus, reason: str, *, cause: str) -> StagedRolloutStatus:
    """Return the status of a rollout that must be rolled back. `cause` is a sentence for the message."""
    message = f"Revision {status.revision} was rolled back to {status.stable_revision}. {cause}"
    return replace(
        status,
        phase="RolledBack",
        reason=reason,
        message=message,
        withdrawn_revisions=(*status.withdrawn_revisions, status.revision),
    )


def summarize(
    status: StagedRolloutStatus, waves: Sequence[str], *, current: int, halt: Halt | None, evidence: Evidence
) -> StagedRolloutStatus:
    """Finish the current wave if it is due, and set the phases and the message.

    Args:
        status: The status with the new progress of the nodes.
        waves: The names of all waves, in order.
        current: The index of the first wave that has not finished.
        halt: The reason why the rollout must not continue, if there is one.
        evidence: The facts that decide whether the current wave may finish.
    """
    if is_in_progress(status):
        if halt:
            status = replace(status, phase=halt.phase, reason=halt.reason, message=halt.message)
        else:
            status, current = _advance(status, waves, current=current, evidence=evidence)
    if status.phase == "Complete":
        status = replace(status, reason=halt.reason if halt else "", message=_completion(status, halt))
    return replace(
        status, waves=tuple(_wave(status, name, offset=index - current) for index, name in enumerate(waves))
    )


def has_passed(nodes: Sequence[NodeProgress], wave: str, *, successes: frozenset[str]) -> bool:
    """Return whether a wave has a success of its own, and waits for no online node.

    A wave without members relies on the successes of the earlier waves. It cannot wait for them if only later
    waves have nodes, so it then gets a stand-in from `waves.assign_waves`.
    """
    members = [node for node in nodes if node.wave == wave]
    return not any(map(_is_awaited, members)) and any(node.name in successes for node in members or nodes)


def _advance(
    status: StagedRolloutStatus, waves: Sequence[str], *, current: int, evidence: Evidence
) -> tuple[StagedRolloutStatus, int]:
    """Return the status of a rollout that may continue, and the index of its next unfinished wave."""
    wave = waves[current]
    if evidence.is_confirmed and has_passed(status.nodes, wave, successes=evidence.successes):
        if current == len(waves) - 1:
            return replace(status, phase="Complete", stable_revision=status.revision), current + 1
        return replace(
            status, phase="Progressing", reason="", message=f"Wave {wave} is complete."
        ), current + 1
    in_waves = [node for node in status.nodes if node.wave or node.carried_over]
    members = [node for node in in_waves if node.wave == wave] or in_waves
    if members and all(node.state == "Failed" for node in members):
        cause = f"No node passed wave {wave}. Node {members[0].name} failed: {members[0].message}"
        return rolled_back(status, "WaveFailed", cause=cause), current
    wait = _wait(members, wave, revision=status.revision, evidence=evidence)
    return replace(status, phase=wait.phase, reason=wait.reason, message=wait.message), current


def _wait(members: Sequence[NodeProgress], wave: str, *, revision: str, evidence: Evidence) -> Halt:
    """Explain what a wave is waiting for."""
    if any(node.state not in {"Failed", "Pending", *SKIPPED_NODE_STATES} for node in members):
        updated = sum(node.state == "Updated" for node in members)
        message = f"Revision {revision} runs on {updated} of {len(members)} nodes of wave {wave}."
        if any(node.reason == "Soaking" for node in members):
            message += " The updated pods must stay ready for the policy's soakSeconds."
        return Halt("Progressing", "", message)
    if kept := next((node for node in members if node.reason == AWAITS_REPAIR), None):
        return Halt("Blocked", NO_USABLE_NODE, f"Wave {wave} waits for node {kept.name}. {kept.message}")
    if any(node.reason == NODE_OFFLINE and node.name in evidence.intermittent for node in members):
        message = (
            f"Wave {wave} continues when one of its nodes is online. "
            "To skip the remaining waves, run `edgekube rollout promote`."
        )
        return Halt("Progressing", "WaitingForNodes", message)
    skipped = next((node for node in members if node.state in SKIPPED_NODE_STATES), None)
    cause = f" Node {skipped.name}: {skipped.message}" if skipped else ""
    message = (
        f"No node of wave {wave} can test the new revision.{cause} Wait until one is online and schedulable, "
        "pin those nodes, or skip the waves with `edgekube rollout promote`."
        if members
        else "No node can test the new revision. It must select an online node that has a pod and no pin."
    )
    return Halt("Blocked", NO_USABLE_NODE, message)


def _is_awaited(node: NodeProgress) -> bool:
    return not node.soaked and node.state not in {"Failed", *SKIPPED_NODE_STATES}


def _completion(status: StagedRolloutStatus, halt: Halt | None) -> str:
    # The pods that the change has not affected are about to get the label of the revision.
    updated = sum(
        (node.revision == status.revision and node.state not in {"Downloading", "Waiting"})
        or node.reason == "Unchanged"
        or (node.state, node.wave, node.revision) == ("Pending", "", status.previous_revision)
        for node in status.nodes
        if node.reason != "NotReady"
    )
    message = f"Revision {status.revision} is stable and runs on {updated} of {len(status.nodes)} nodes."
    return f"{message} {halt.message}" if halt else message


def _wave(status: StagedRolloutStatus, name: str, *, offset: int) -> WaveStatus:
    """Describe the wave that comes `offset` places after the current one."""
    members = [node for node in status.nodes if node.wave == name]
    awaited = [node for node in members if _is_awaited(node)]
    phase: WavePhase
    if offset != 0:
        phase = "Complete" if offset < 0 else "Pending"
    elif status.phase == "RolledBack":
        phase = "RolledBack"
    else:
        phase = "Soaking" if awaited and all(node.state == "Updated" for node in awaited) else "Updating"
    return WaveStatus(
        name=name,
        phase=phase,
        total=len(members),
        updated=sum(node.state == "Updated" for node in members),
        failed=sum(node.state == "Failed" for node in members),
        offline=sum(node.state == "Offline" for node in members),
    )
