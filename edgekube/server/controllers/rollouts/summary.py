"""Derives the phases of a rollout and of its waves from the progress of its nodes.

The functions in this module do no I/O.
"""

from collections.abc import Sequence
from typing import NamedTuple

from msgspec.structs import replace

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


def rolled_back(status: StagedRolloutStatus, reason: str, *, cause: str) -> StagedRolloutStatus:
    """Return the status of a rollout that must be rolled back. `cause` is a sentence for the message."""
    message = f"Revision {status.revision} was rolled back to {status.stable_revision}. {cause}"
    return replace(
        status, phase="RolledBack", reason=reason, message=message, withdrawn_revision=status.revision
    )


def summarize(
    status: StagedRolloutStatus, waves: Sequence[str], *, current: int, halt: Halt | None
) -> StagedRolloutStatus:
    """Finish the current wave if it is due, and set the phases and the message.

    Args:
        status: The status with the new progress of the nodes.
        waves: The names of all waves, in order.
        current: The index of the first wave that has not finished.
        halt: The reason why the rollout must not continue, if there is one.
    """
    if is_in_progress(status):
        if halt:
            status = replace(status, phase=halt.phase, reason=halt.reason, message=halt.message)
        else:
            status, current = _advance(status, waves, current=current)
    if status.phase == "Complete":
        status = replace(status, reason=halt.reason if halt else "", message=_completion(status, halt))
    return replace(
        status, waves=tuple(_wave(status, name, offset=index - current) for index, name in enumerate(waves))
    )


def _advance(
    status: StagedRolloutStatus, waves: Sequence[str], *, current: int
) -> tuple[StagedRolloutStatus, int]:
    """Return the status of a rollout that may continue, and the index of its next unfinished wave."""
    wave = waves[current]
    members = [node for node in status.nodes if node.wave == wave]
    is_last = current == len(waves) - 1
    if any(map(_is_awaited, members)):
        updated = sum(node.state == "Updated" for node in members)
        message = f"Revision {status.revision} runs on {updated} of {len(members)} nodes of wave {wave}."
        return replace(status, phase="Progressing", reason="", message=message), current
    failed = next((node for node in status.nodes if node.state == "Failed"), None)
    # A node must pass the soak, or an offline or empty first wave would release an untested revision.
    # That node may leave the workload during a later wave.
    if any(node.soaked for node in status.nodes) or (current > 0 and failed is None):
        if is_last:
            return replace(status, phase="Complete", stable_revision=status.revision), current + 1
        return replace(
            status, phase="Progressing", reason="", message=f"Wave {wave} is complete."
        ), current + 1
    if failed is not None:
        cause = f"No node passed the first wave. Node {failed.name} failed: {failed.message}"
        return rolled_back(status, "FirstWaveFailed", cause=cause), current
    message = (
        f"No node of wave {wave} can test the new revision. Wait until one is online, or pin those nodes."
        if members
        else "No node can test the new revision. The workload needs a pod on an online node without a pin."
    )
    return replace(status, phase="Blocked", reason="NoUsableNode", message=message), current


def _is_awaited(node: NodeProgress) -> bool:
    return not node.soaked and node.state not in {"Failed", "Offline"}


def _completion(status: StagedRolloutStatus, halt: Halt | None) -> str:
    updated = sum(node.revision == status.revision for node in status.nodes)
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
