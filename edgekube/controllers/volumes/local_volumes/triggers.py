"""Decides whether a request, a drain or the loss of a node starts a transition, and selects its target."""

import math
import zlib

from msgspec.structs import replace

from edgekube.api.edge.local_volumes import RequestResult, VolumeRequest, VolumeSource, VolumeTransition
from edgekube.api.helpers.taints import OUT_OF_SERVICE
from edgekube.control.events import WARNING, EventToRecord
from edgekube.controllers.volumes.local_volumes.fencing import have_pods_stopped
from edgekube.controllers.volumes.local_volumes.standbys import candidates, shortage_reason, target_refusal
from edgekube.controllers.volumes.local_volumes.state import (
    Plan,
    VolumeState,
    copy_on,
    primary_name,
    standby_names,
)
from edgekube.controllers.volumes.local_volumes.transitions import begin_move, switch
from edgekube.lib.clock import parse_time


def plan_request(state: VolumeState, request: VolumeRequest) -> Plan:
    """Start or refuse an administrator's request, or remove it if it has ended."""
    if _has_ended(state, request.id):
        return Plan(spec=replace(state.spec, request=None))
    target = request.node or _default_target(state, request)
    if request.action == "Move" and target == state.primary:
        result = RequestResult(id=request.id, state="Succeeded", message=f"The volume is on {target}.")
        return Plan(spec=state.spec, result=result)
    refusal = _primary_refusal(state, request.action, target=target)
    if refusal := refusal or _requested_target_refusal(state, request.action, target=target):
        return _refuse(state, request.id, message=refusal)
    transition = VolumeTransition(
        id=request.id, action=request.action, from_node=state.primary, to_node=target, is_requested=True
    )
    if request.action == "Move":
        return begin_move(state, transition)
    if request.action == "UseStandby":
        return _promote(state, transition)
    backup = VolumeSource(type="Backup", backup=request.backup, volume=request.volume)
    source = backup if request.action == "Restore" else VolumeSource(type="Empty")
    return Plan(spec=switch(state, transition, source=source))


def _has_ended(state: VolumeState, transition_id: str) -> bool:
    result = state.volume.status.result
    return result is not None and result.id == transition_id and result.state != "Running"


def _refuse(state: VolumeState, transition_id: str, *, message: str) -> Plan:
    result = RequestResult(id=transition_id, state="Failed", message=message)
    return Plan(spec=state.spec, result=result, event=EventToRecord(WARNING, "VolumeChangeFailed", message))


def _default_target(state: VolumeState, request: VolumeRequest) -> str:
    if request.action == "UseStandby":
        return next(iter(_nodes_with_copies(state)), "")
    if request.action != "Move" and state.is_online(state.primary):
        return state.primary
    return next(iter(candidates(state)), "")


def _primary_refusal(state: VolumeState, action: str, *, target: str) -> str:
    """Return why the state of the primary forbids an action, or "" if it allows it."""
    primary = state.primary
    if state.has_old_agent(primary):
        return f"Node {primary} needs a newer version of edgekube."
    if action == "Move":
        text = (
            f"A move requires that node {primary} is Ready and has the data. Use a standby copy or a backup."
        )
        return "" if state.is_primary_healthy else text
    if not state.is_online(primary):
        return "" if have_pods_stopped(state) else _proof_instructions(primary)
    if target == primary or state.reports(primary, "Missing"):
        return ""
    return (
        f"Node {primary} has not reported a loss of the data. Run `edgekube volume move`, or power "
        "the node off and taint it as out of service."
    )


def _requested_target_refusal(state: VolumeState, action: str, *, target: str) -> str:
    if action == "UseStandby":
        subject = f"Node {target} is not a" if target else "The volume has no"
        return "" if target in _nodes_with_copies(state) else f"{subject} standby node that is Ready."
    if not target:
        return f"No other node can take the volume: {shortage_reason(state)}."
    if target == state.primary and state.is_online(target):
        return ""
    return f"Node {target} {refusal}." if (refusal := target_refusal(state, target)) else ""


def _proof_instructions(node: str) -> str:
    return (
        f"Node {node} is not Ready, but its pods may still be running. If it is powered off, run `kubectl "
        f"taint node {node} {OUT_OF_SERVICE}=nodeshutdown:NoExecute` or `edgekube board remove {node}`."
    )


def _nodes_with_copies(state: VolumeState) -> list[str]:
    """Return the online nodes that may have a copy, with the best one first.

    A node that does not report Ready may still have a copy from an earlier epoch.
    """
    names = (each.node for each in state.spec.placements if each.role in {"Standby", "Retired"})
    return sorted(
        (name for name in names if state.is_online(name) and not state.has_old_agent(name)),
        key=lambda name: (
            not state.has_newer_data(name),
            not state.reports(name, "Ready"),
            name not in standby_names(state.volume),
            not _can_run_pods(state, name),
            name not in map(primary_name, state.siblings),
            -parse_time(copy_on(state.volume, name).time),
        ),
    )


def _can_run_pods(state: VolumeState, node: str) -> bool:
    """Return whether a node accepts the volume's pods and also holds their other volumes."""
    has_siblings = all(node in {primary_name(each), *standby_names(each)} for each in state.siblings)
    return has_siblings and not target_refusal(state, node)


def plan_failover(state: VolumeState) -> Plan:
    """Promote a standby of a volume whose primary is not Ready, or explain what prevents that."""
    if not have_pods_stopped(state):
        return Plan(spec=state.spec, message=_proof_instructions(state.primary))
    target = next((name for name in _nodes_with_copies(state) if state.reports(name, "Ready")), "")
    if not target:
        message = "The volume cannot fail over, because no Ready node reports a complete copy."
        return Plan(spec=state.spec, message=message)
    # A fenced node may return with all its data, so a loss is accepted only if a pod can then run.
    if not state.is_written_off(state.primary) and not (state.pods and _can_run_pods(state, target)):
        message = f"The volume does not fail over, because it has no pod that could run on {target}."
        return Plan(spec=state.spec, message=message)
    return _promote(state, VolumeTransition(action="Failover", from_node=state.primary, to_node=target))


def _promote(state: VolumeState, transition: VolumeTransition) -> Plan:
    target = transition.to_node
    source = VolumeSource(type="Standby")
    loss = _describe_loss(state, target)
    if state.has_newer_data(target):
        source = VolumeSource(type="Existing", epoch=state.spec.epoch + 1)
        loss = "That node has the newest data."
    text = f"The volume fails over from {state.primary} to {target}. {loss}"
    event = EventToRecord(WARNING, "VolumeFailover", text)
    return Plan(spec=switch(state, transition, source=source), event=event)


def _describe_loss(state: VolumeState, target: str) -> str:
    copy = copy_on(state.volume, target)
    if not (copied_at := parse_time(copy.time)):
        return "The age of the copy is unknown. All changes since it was made are lost."
    lost_at = state.now if state.is_online(state.primary) else state.readiness_changed_at(state.primary)
    seconds = lost_at - copied_at
    if copy.is_current and not copy.error:
        seconds = min(seconds, state.spec.copy_interval_seconds)
    minutes = max(1, math.ceil(seconds / 60))
    unit = "minute" if minutes == 1 else "minutes"
    return f"Up to {minutes} {unit} of data may be lost. The copy is from {copy.time}."


def follow_sibling(state: VolumeState) -> Plan | None:
    """Join the move of another volume of the same pod. Return None if there is no such move."""
    for move in (each.spec.transition for each in state.siblings):
        if (
            move
            and (move.action, move.from_node) == ("Move", state.primary)
            and not _has_ended(state, move.id)
        ):
            refusal = _primary_refusal(state, "Move", target=move.to_node)
            if refusal := refusal or _requested_target_refusal(state, "Move", target=move.to_node):
                return _refuse(state, move.id, message=refusal)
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
    target = next((name for name in candidates(state) if _can_run_pods(state, name)), "")
    if not target:
        return None
    # A failed move is repeated only for another pod, for another target, or after the target was offline.
    attempt = (min(pod.metadata.uid for pod in state.pods), target, state.readiness_changed_at(target))
    move_id = f"drain-{zlib.crc32(repr(attempt).encode()):08x}"
    move = VolumeTransition(id=move_id, action="Move", from_node=state.primary, to_node=target)
    return None if _has_ended(state, move_id) else begin_move(state, move)
