"""Decides whether the volumes of a lost node fail over, and describes the loss.

One volume of a pod starts the failover after it has checked the copies of all of them. The others then join
it, and `transitions` commits none of them before all have their data.
"""

import dataclasses
import math

from edgekube.api.edge.copy_evidence import copy_age, stale_after_seconds
from edgekube.api.edge.local_volumes import LocalVolume, VolumeSource, VolumeTransition, has_promoted_copy
from edgekube.api.helpers.taints import OUT_OF_SERVICE
from edgekube.client.control.events import WARNING, EventToRecord
from edgekube.lib.clock import format_time, parse_time
from edgekube.server.controllers.pods import is_active
from edgekube.server.controllers.volumes.local_volumes.fencing import have_pods_stopped
from edgekube.server.controllers.volumes.local_volumes.promises import has_binding_promise
from edgekube.server.controllers.volumes.local_volumes.standbys import target_refusal
from edgekube.server.controllers.volumes.local_volumes.state import (
    Plan,
    VolumeState,
    copy_on,
    has_complete_copy,
    primary_name,
    standby_names,
)
from edgekube.server.controllers.volumes.local_volumes.transitions import switch
from edgekube.server.controllers.volumes.local_volumes.users import permission_refusal

DETECTION_SECONDS = 60
"""The time that the server may need to notice that a node is offline."""


def proof_instructions(node: str) -> str:
    """Explain how the owner confirms that the pods of an offline node have stopped."""
    return (
        f"Node {node} is not Ready, but its pods may still be running. If it is powered off, run `kubectl "
        f"taint node {node} {OUT_OF_SERVICE}=nodeshutdown:NoExecute` or `edgekube node remove {node}`. "
        "Keep it off until it can reach the server, or the app may run twice."
    )


def nodes_with_copies(state: VolumeState) -> list[str]:
    """Return the online nodes that may have a copy, with the best one first.

    A node that does not report Ready may still have a copy from an earlier epoch. A retired node may no
    longer be trusted, so no report can rank it above a standby that has a copy.
    """
    standbys = standby_names(state.volume)
    names = [each.node for each in state.spec.placements if each.role in {"Standby", "Retired"}]
    if (report := state.report(state.primary)) and report.state == "Missing" and report.has_copy:
        # The server was restored from a snapshot that was taken before this node became a standby.
        names.append(state.primary)
    return sorted(
        (name for name in names if state.is_online(name)),
        key=lambda name: (
            not (name in standbys and state.has_newer_data(name)),
            not (name in standbys and state.reports(name, "Ready")),
            not has_promoted_copy(state.volume, name),
            not ((report := state.report(name)) and report.has_copy),
            name not in standbys,
            _is_damaged(state, name),
            not can_run_pods(state, name),
            name not in map(primary_name, state.siblings),
            -parse_time(copy_on(state.volume, name).time),
        ),
    )


def _is_damaged(state: VolumeState, node: str) -> bool:
    report = state.report(node)
    return report is not None and report.is_damaged


def can_run_pods(state: VolumeState, node: str) -> bool:
    """Return whether a node accepts the volume's pods and also holds their other volumes."""
    has_siblings = all(node in {primary_name(each), *standby_names(each)} for each in state.lasting_siblings)
    return has_siblings and not target_refusal(state, node)


def plan_failover(state: VolumeState) -> Plan:
    """Promote a standby of a volume whose primary is not Ready, or explain what prevents that."""
    group = [state, *(_state_of(state, each) for each in state.lasting_siblings)]
    # A volume without copies has no record of its pods. It prevents the failover below.
    remaining = [each for each in group if each.primary == state.primary and each.spec.copies > 1]
    if not all(map(have_pods_stopped, remaining)):
        return Plan(spec=state.spec, message=proof_instructions(state.primary))
    if _may_have_booted(state, remaining):
        message = (
            f"Node {state.primary} has booted without the server, so its pods may be running again. "
            "Turn it off before you use the copy."
        )
        return Plan(spec=state.spec, message=message, needs_decision=True)
    names = [name for name in nodes_with_copies(state) if has_complete_copy(state.volume, name)]
    if not names:
        message = "The volume cannot fail over, because no Ready node reports a complete copy."
        if promoted := [name for name in nodes_with_copies(state) if has_promoted_copy(state.volume, name)]:
            message = f"The failover to {promoted[0]} was reverted, and that node has set its copy aside."
        return Plan(spec=state.spec, message=message, needs_decision=bool(promoted))
    usable = [name for name in names if not _pod_refusal(state, name)]
    for name in usable:
        if _promotions(state, name) or not any(
            _data_refusal(each, name, lost=state.primary) for each in group
        ):
            return promote(state, VolumeTransition(action="Failover", from_node=state.primary, to_node=name))
    if not usable:
        message = f"The volume does not fail over, because {_pod_refusal(state, names[0])}."
        return Plan(spec=state.spec, message=message)
    reason = next(filter(None, (_data_refusal(each, usable[0], lost=state.primary) for each in group)))
    return Plan(
        spec=state.spec, message=f"The volume does not fail over, because {reason}.", needs_decision=True
    )


def _may_have_booted(state: VolumeState, group: list[VolumeState]) -> bool:
    """Return whether a standby's promise may be newer than the proof."""
    names = [name for name in standby_names(state.volume) if state.is_online(name)]
    return any(has_binding_promise(each, name) for each in group for name in names)


def _state_of(state: VolumeState, sibling: LocalVolume) -> VolumeState:
    """Return the state of another volume of the same pods, as far as its LocalVolume records it."""
    return dataclasses.replace(
        state, volume=sibling, storage_class=None, pods=(), next_pods=(), rejected_pods=()
    )


def _promotions(state: VolumeState, target: str) -> list[VolumeTransition]:
    """Return the transitions in which other volumes of the pods are already being promoted on a node."""
    transitions = filter(None, (each.spec.transition for each in state.lasting_siblings))
    return [
        each
        for each in transitions
        if each.action in {"Failover", "UseStandby"}
        and (each.from_node, each.to_node) == (state.primary, target)
    ]


def _pod_refusal(state: VolumeState, target: str) -> str:
    if refusal := permission_refusal(state, target):
        return f"{target} {refusal}"
    # A fenced node may return with all its data, so a loss is accepted only if a pod can then run.
    if state.is_written_off(state.primary) or _promotions(state, target):
        return ""
    can_run = any(map(is_active, state.pods)) and not target_refusal(state, target)
    return "" if can_run else f"it has no pod that could run on {target}"


def _data_refusal(state: VolumeState, target: str, *, lost: str) -> str:
    """Return why only the owner may decide to use a volume's data on `target` after the loss of a node."""
    claim = f"the claim {state.spec.claim_name}"
    if state.primary != lost:
        return "" if state.primary == target else f"{claim} of the same pod is on {state.primary}"
    if not has_complete_copy(state.volume, target) or permission_refusal(state, target):
        return f"{claim} of the same pod has no usable copy on {target}"
    if newer := next(filter(state.has_newer_data, standby_names(state.volume)), ""):
        return f"{newer} reports data of {claim} that the server has no record of"
    if _is_damaged(state, target):
        return f"{target} cannot read a part of its copy of {claim}"
    if error := copy_on(state.volume, target).error:
        return f"the last copy of {claim} to {target} has failed: {error.rstrip('.')}"
    # By removing the node, the owner has already given up its data.
    return _age_refusal(state, target) if lost in state.nodes else ""


def _age_refusal(state: VolumeState, target: str) -> str:
    """Compare the limit with the age that a copy had when the pods stopped."""
    subject = f"the copy of the claim {state.spec.claim_name} on {target}"
    confirmed = state.copy_ages(state.volume)
    age = copy_age(copy_on(state.volume, target), confirmed, now=state.now)
    if age is None:
        return f"{subject} has an unknown age"
    # Both durations must come from the same clock.
    offline = (
        state.offline_seconds
        if target in confirmed
        else state.now - state.readiness_changed_at(state.primary)
    )
    lease = state.spec.fencing.lease_seconds if state.spec.fencing else 0
    limit = state.spec.max_copy_age_seconds or stale_after_seconds(state.volume) + DETECTION_SECONDS + lease
    # Fenced pods keep writing until their lease expires.
    age -= max(0, offline - lease)
    if age <= limit:
        return ""
    verb = "was" if target in confirmed else "may have been up to"
    return f"{subject} {verb} {_minutes(age)} old when the node was lost, and the limit is {limit} seconds"


def promote(state: VolumeState, transition: VolumeTransition) -> Plan:
    """Make the target of a transition the primary with its own copy, and report the loss."""
    target = transition.to_node
    source = VolumeSource(type="Standby", epoch=state.spec.epoch + 1)
    if state.spec.source and has_promoted_copy(state.volume, target):
        # The epoch excludes any data that the node had set aside before that promotion.
        source = VolumeSource(type="Existing", epoch=state.spec.source.epoch + 1)
    text = f"The volume fails over from {state.primary} to {target}. {_describe_loss(state, target)}"
    if _is_damaged(state, target):
        text += " The copy is damaged, so some older data is lost too."
    event = EventToRecord(WARNING, "VolumeFailover", text)
    return Plan(spec=switch(state, transition, source=source), event=event)


def _describe_loss(state: VolumeState, target: str) -> str:
    """Count the loss until now, because an offline primary may have kept writing."""
    copy = copy_on(state.volume, target)
    confirmed = state.copy_ages(state.volume)
    age = copy_age(copy, confirmed, now=state.now)
    if age is None or not state.reports(target, "Ready"):
        return "The age of the copy is unknown. All changes since it was made are lost."
    if target not in confirmed:
        # The server has restarted, and its clock may lack the time for which it was turned off.
        return f"The exact age of the copy is unknown. All changes since {copy.time} may be lost."
    text = f"Up to {_minutes(age)} of data may be lost. The copy is from {format_time(state.now - age)}."
    if state.is_online(state.primary):
        return text
    return f"{text} Anything that pods wrote after {state.primary} went offline is lost too."


def _minutes(seconds: float) -> str:
    minutes = max(1, math.ceil(seconds / 60))
    return "1 minute" if minutes == 1 else f"{minutes} minutes"
