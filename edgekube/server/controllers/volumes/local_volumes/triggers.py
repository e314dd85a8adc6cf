"""Decides whether a request or a drain starts a transition, and selects its target."""

import zlib

from msgspec.structs import replace

from edgekube.api.edge.local_volumes import (
    RequestResult,
    VolumeRequest,
    VolumeSource,
    VolumeTransition,
    has_promoted_copy,
    report_of,
)
from edgekube.client.control.events import WARNING, EventToRecord
from edgekube.server.controllers.volumes.local_volumes.failover import (
    can_run_pods,
    nodes_with_copies,
    promote,
    proof_instructions,
)
from edgekube.server.controllers.volumes.local_volumes.fencing import have_pods_stopped
from edgekube.server.controllers.volumes.local_volumes.set_aside import set_aside_refusal
from edgekube.server.controllers.volumes.local_volumes.standbys import (
    candidates,
    shortage_reason,
    target_refusal,
)
from edgekube.server.controllers.volumes.local_volumes.state import (
    Plan,
    VolumeState,
    copy_on,
    must_join,
    standby_names,
)
from edgekube.server.controllers.volumes.local_volumes.transitions import begin_move, switch
from edgekube.server.controllers.volumes.local_volumes.users import permission_refusal


def plan_request(state: VolumeState, request: VolumeRequest) -> Plan:
    """Start or refuse an administrator's request, or remove it if it has ended."""
    if has_ended(state, request.id):
        return Plan(spec=replace(state.spec, request=None))
    target = request.node or _default_target(state, request)
    if request.action == "Move" and target == state.primary:
        result = RequestResult(id=request.id, state="Succeeded", message=f"The volume is on {target}.")
        return Plan(spec=state.spec, result=result)
    if refusal := (
        _primary_refusal(state, request.action, target=target)
        or _requested_target_refusal(state, request.action, target=target)
        or _copy_refusal(state, request)
        or set_aside_refusal(state, request)
    ):
        return refuse(state, request.id, message=refusal)
    transition = VolumeTransition(
        id=request.id, action=request.action, from_node=state.primary, to_node=target, is_requested=True
    )
    if request.action == "Move":
        return begin_move(state, transition)
    return _replace_data(state, request, transition=transition)


def _replace_data(state: VolumeState, request: VolumeRequest, *, transition: VolumeTransition) -> Plan:
    if transition.to_node != state.primary and (stopping := stop_pods(state, request.id)):
        return stopping
    if request.action == "UseStandby":
        return _use_standby(state, transition, is_target_named=bool(request.node))
    source = {
        "Restore": VolumeSource(
            type="Backup", backup=request.backup, volume=request.volume, siblings=request.siblings
        ),
        "Import": VolumeSource(type="Import", request=request.id),
    }.get(request.action, VolumeSource(type="Empty"))
    return Plan(spec=switch(state, transition, source=source))


def _use_standby(state: VolumeState, transition: VolumeTransition, *, is_target_named: bool) -> Plan:
    """Promote the target's copy, or return to the data that it had as a primary.

    Unless a reverted promotion has left it, such data can be months old. It is then used only if the
    administrator has named the node.
    """
    target = transition.to_node
    if (report := state.report(target)) is None:
        text = f"Waiting for {target} to report its data."
        return Plan(spec=state.spec, result=RequestResult(id=transition.id, state="Running", message=text))
    has_copy = report.has_copy or has_promoted_copy(state.volume, target)
    if report.state == "Ready" or has_copy or state.has_newer_data(target):
        return promote(state, transition)
    if not is_target_named:
        message = f"Node {target} has no complete copy of the volume."
        if report.message:
            message += f" It reports: {report.message}."
        elif report.set_aside_paths:
            message += (
                f" It has set data aside in {report.set_aside_paths[-1]}. To use the data that it last had "
                f"as the primary, repeat the command with --to {target}."
            )
        return refuse(state, transition.id, message=message)
    text = f"The volume returns to the data that {target} had as the primary. All later changes are lost."
    spec = switch(state, transition, source=VolumeSource(type="Existing", epoch=1))
    return Plan(spec=spec, event=EventToRecord(WARNING, "VolumeFailover", text))


def stop_pods(state: VolumeState, request_id: str) -> Plan | None:
    """Make an online primary stop its pods. Return None when it has confirmed that, or if it is offline.

    A container keeps running when its disk is unmounted, so missing data is no proof that it has stopped.
    """
    report = state.report(state.primary)
    has_stopped = report is not None and report.handover == state.spec.handover == request_id
    if has_stopped or not state.is_online(state.primary):
        return None
    result = RequestResult(id=request_id, state="Running", message=f"Stopping the pods on {state.primary}.")
    return Plan(spec=replace(state.spec, handover=request_id), result=result)


def _copy_refusal(state: VolumeState, request: VolumeRequest) -> str:
    """Return why new data must not replace a standby copy, or "" if nothing would be lost.

    A primary that has the data sets it aside. Otherwise, a copy may be all that remains of it.
    """
    if (
        request.action not in {"Restore", "Import", "StartEmpty"}
        or request.discard_standby
        or state.is_primary_healthy
    ):
        return ""
    # The report of an offline node can be from an earlier epoch. A node with an error may be unable to read
    # its disk, for example because that is not mounted.
    holders = (
        each
        for each in state.volume.status.nodes
        if each.has_copy or (each.state == "Pending" and each.message and each.node != state.primary)
    )
    if (holder := next((each for each in holders if not state.is_written_off(each.node)), None)) is None:
        return ""
    copied_at = copy_on(state.volume, holder.node).time
    fact = f"Node {holder.node} {'has' if holder.has_copy else 'may have'} a standby copy"
    return (
        f"{fact}{copied_at and f' from {copied_at}'}, which the new data would replace. To use that copy, "
        f"run `{state.use_standby_command}`. To replace it, repeat the command with --discard-standby."
    )


def has_ended(state: VolumeState, transition_id: str) -> bool:
    """Return whether the status shows the final result of a request or a transition."""
    result = state.volume.status.result
    return result is not None and result.id == transition_id and result.state != "Running"


def refuse(state: VolumeState, transition_id: str, *, message: str) -> Plan:
    """Return the plan that fails a request without changing the volume."""
    result = RequestResult(id=transition_id, state="Failed", message=message)
    return Plan(spec=state.spec, result=result, event=EventToRecord(WARNING, "VolumeChangeFailed", message))


def _default_target(state: VolumeState, request: VolumeRequest) -> str:
    if request.action == "UseStandby":
        names = nodes_with_copies(state)
        standbys = standby_names(state.volume)
        if not all(state.is_online(name) or state.is_written_off(name) for name in standbys):
            # The offline standby may only be rebooting, and its copy is newer than that of a retired node.
            names = [name for name in names if name in standbys]
        return min(names, key=lambda name: bool(permission_refusal(state, name)), default="")
    if request.action != "Move" and state.is_online(state.primary) and not _is_misplaced(state):
        return state.primary
    return next(iter(candidates(state)), "")


def _is_misplaced(state: VolumeState) -> bool:
    """Return whether new data must not go to the primary, because no pod runs or may start there."""
    is_in_use = any(pod.spec.node_name == state.primary for pod in state.pods)
    return not is_in_use and bool(permission_refusal(state, state.primary))


def _primary_refusal(state: VolumeState, action: str, *, target: str) -> str:
    """Return why the state of the primary forbids an action, or "" if it allows it."""
    primary = state.primary
    if action == "Move":
        text = (
            f"A move requires that node {primary} is Ready and has the data. Use a standby copy or a backup."
        )
        return "" if state.is_primary_healthy else text
    if not state.is_online(primary):
        return "" if have_pods_stopped(state) else proof_instructions(primary)
    if action != "UseStandby" and _is_misplaced(state):
        return ""
    has_outdated_data = action == "UseStandby" and state.has_newer_data(target)
    report = report_of(state.volume, primary)
    has_lost_data = report is not None and (report.state == "Missing" or report.is_damaged)
    if target == primary or has_lost_data or has_outdated_data:
        return ""
    return (
        f"Node {primary} has not reported a loss of the data. Run `edgekube volume move`, or power "
        "the node off and taint it as out of service."
    )


def _requested_target_refusal(state: VolumeState, action: str, *, target: str) -> str:
    if action == "UseStandby":
        if target in nodes_with_copies(state):
            return f"Node {target} {refusal}." if (refusal := permission_refusal(state, target)) else ""
        subject = f"Node {target} is not a" if target else "The volume has no"
        return f"{subject} standby node that is Ready."
    if not target:
        return f"No other node can take the volume: {shortage_reason(state)}."
    if target == state.primary and state.is_online(target) and not _is_misplaced(state):
        return ""
    return f"Node {target} {refusal}." if (refusal := target_refusal(state, target)) else ""


def promotion_to_join(state: VolumeState) -> VolumeTransition | None:
    """Return the owner's promotion of another volume of the same pods, if this volume must follow it."""
    for sibling in () if state.spec.is_ephemeral else state.lasting_siblings:
        other = sibling.spec.transition
        is_approved = other and (other.action == "UseStandby" or other.is_approved)
        if other and is_approved and must_join(state.volume, other) and not has_ended(state, other.id):
            return other
    return None


def join_promotion(state: VolumeState) -> Plan | None:
    """Take this volume to the moment of a sibling's copy, even if its own data is intact, or return None."""
    if (other := promotion_to_join(state)) is None:
        return None
    target = other.to_node
    if not (state.is_online(state.primary) or have_pods_stopped(state)):
        return refuse(state, other.id, message=proof_instructions(state.primary))
    if refusal := permission_refusal(state, target):
        return refuse(state, other.id, message=f"Node {target} {refusal}.")
    transition = replace(other, action="Failover", is_requested=False, is_approved=True)
    return stop_pods(state, other.id) or _use_standby(state, transition, is_target_named=False)


def follow_sibling(state: VolumeState) -> Plan | None:
    """Join the move of another volume of the same pod. Return None if there is no such move."""
    for move in (each.spec.transition for each in state.siblings):
        if (
            move
            and (move.action, move.from_node) == ("Move", state.primary)
            and not has_ended(state, move.id)
        ):
            refusal = _primary_refusal(state, "Move", target=move.to_node)
            if refusal := refusal or _requested_target_refusal(state, "Move", target=move.to_node):
                return refuse(state, move.id, message=refusal)
            return begin_move(state, replace(move, is_requested=False))
    return None


def plan_drain(state: VolumeState) -> Plan | None:
    """Move a volume whose pods were evicted from a cordoned node. Return None if no move starts.

    A cordon alone moves nothing, and disruption budgets apply, because the controller stops no pod.
    """
    is_drained = state.pods and all(
        pod.metadata.deletion_timestamp for pod in state.pods if pod.spec.node_name
    )
    if state.spec.copies == 1 or not is_drained or not state.nodes[state.primary].spec.unschedulable:
        return None
    target = next((name for name in candidates(state) if can_run_pods(state, name)), "")
    if not target:
        return None
    # A failed move is repeated only for another pod, for another target, or after the target was offline.
    attempt = (min(pod.metadata.uid for pod in state.pods), target, state.readiness_changed_at(target))
    move_id = f"drain-{zlib.crc32(repr(attempt).encode()):08x}"
    move = VolumeTransition(id=move_id, action="Move", from_node=state.primary, to_node=target)
    return None if has_ended(state, move_id) else begin_move(state, move)
