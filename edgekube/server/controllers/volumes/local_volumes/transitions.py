"""Carries out a transition, which is a move, a failover, a restore, an import or an empty start.

1. A move makes its target a standby, and waits for a copy while the pods run.
2. It sets `handover`. The primary stops the containers and makes a final copy.
3. Every transition raises the epoch, and makes its target the primary with a source for the data.
4. When the target has the data, the source is removed. This commits the transition.
5. The PersistentVolume moves to the target, and the pods on other nodes are evicted.

The other transitions begin with step 3, after `triggers` has established that the old pods have stopped.

No pod is scheduled to the target before step 5, so a return to the old data loses no writes.
"""

from typing import Literal

from msgspec.structs import replace

from edgekube.api.edge.local_volumes import (
    LocalVolume,
    LocalVolumeSpec,
    RequestResult,
    VolumeRole,
    VolumeSource,
    VolumeTransition,
    missed_backup_of,
    report_of,
)
from edgekube.api.types import core_v1
from edgekube.client.control.events import NORMAL, WARNING, EventToRecord
from edgekube.lib.clock import format_time
from edgekube.server.controllers.volumes.local_volumes.persistent_volumes import on_primary
from edgekube.server.controllers.volumes.local_volumes.promises import has_binding_promise, reported_promises
from edgekube.server.controllers.volumes.local_volumes.standbys import with_roles
from edgekube.server.controllers.volumes.local_volumes.state import (
    Plan,
    VolumeState,
    copy_on,
    has_complete_copy,
    must_join,
    primary_name,
)
from edgekube.server.controllers.volumes.local_volumes.users import permission_refusal

COPY_ERROR_SECONDS = 60.0
"""The time limit for retrying a copy or a promotion. A new standby needs a moment to open its port."""


def begin_move(state: VolumeState, transition: VolumeTransition) -> Plan:
    """Start to copy the volume to the target of a move."""
    spec = replace(with_roles(state, {transition.to_node: "Standby"}), transition=transition)
    text = f"Moving the volume from {transition.from_node} to {transition.to_node}."
    return Plan(spec=spec, event=EventToRecord(NORMAL, "VolumeMoving", text))


def switch(state: VolumeState, transition: VolumeTransition, *, source: VolumeSource) -> LocalVolumeSpec:
    """Return the spec of a new epoch, in which the target is the primary and takes its data from `source`."""
    old = state.spec
    role: VolumeRole = "Standby" if transition.action == "Move" and old.copies > 1 else "Retired"
    spec = with_roles(state, {transition.from_node: role, transition.to_node: "Primary"})
    if transition.is_approved or transition.action not in {"Move", "Failover"}:
        # The owner has decided to abandon the data on the previous primary.
        spec = replace(spec, released_promises=reported_promises(state))
    transition = replace(transition, from_epoch=old.source.epoch if old.source else old.epoch)
    return replace(spec, epoch=state.next_epoch, source=source, handover="", transition=transition)


def step_error(volume: LocalVolume) -> str:
    """Return the error that a node reports for the current step of a transition, or "" if there is none."""
    if (transition := volume.spec.transition) is None:
        return ""
    if primary_name(volume) != transition.to_node:
        return copy_on(volume, transition.to_node).error
    report = report_of(volume, transition.to_node)
    return report.message if report and report.state != "Ready" else ""


def plan_transition(state: VolumeState, transition: VolumeTransition) -> Plan:
    """Return the next step of the transition that is in progress."""
    target = transition.to_node
    has_switched = state.primary == target
    if has_switched and state.spec.source is None:
        return _finish(state, transition)
    if failure := _recorded_failure(state.volume, transition):
        return _revert(state, transition, message=failure)
    if has_switched and state.reports(target, "Ready"):
        return _commit(state, transition)
    find_failure = _target_failure if has_switched else _copy_failure
    if (
        failure := _cancellation(state, transition)
        or _forbidden_target(state, transition)
        or find_failure(state, transition)
    ):
        return _revert(state, transition, message=f"The volume stays on {transition.from_node}: {failure}")
    if not has_switched:
        return _plan_copy(state, transition)
    text = f"Waiting for {target} to prepare the data."
    message = "" if state.is_online(target) else f"{text} That node is not Ready."
    if message and state.is_written_off(target) and not transition.is_requested:
        message += f" To use another copy, run `{state.use_standby_command}`, or restore a backup."
    return Plan(
        spec=state.spec, result=_result(transition, "Running", message=message or text), message=message
    )


def _commit(state: VolumeState, transition: VolumeTransition) -> Plan:
    """Commit a transition whose target has the data. A promotion waits for the pods' other volumes."""
    target = transition.to_node
    for sibling in state.lasting_siblings if transition.action in {"Failover", "UseStandby"} else ():
        claim = f"the claim {sibling.spec.claim_name} of the same pod"
        must_revert = bool(_recorded_failure(sibling, transition))
        if primary_name(sibling) == target:
            report = report_of(sibling, target)
            is_expected = bool(sibling.spec.transition) and (report is None or report.state != "Ready")
        elif transition.action == "UseStandby" or transition.is_approved:
            is_expected = must_join(sibling, transition)
        else:
            is_lost = primary_name(sibling) == transition.from_node and not state.is_online(
                transition.from_node
            )
            is_expected = is_lost and sibling.spec.copies > 1 and has_complete_copy(sibling, target)
            is_expected = is_expected and state.same_primary_seconds < COPY_ERROR_SECONDS
            must_revert = not is_expected
        if must_revert or (is_expected and _cancellation(state, transition)):
            reason = _cancellation(state, transition) or f"{claim} cannot fail over to {target}"
            return _revert(state, transition, message=f"The volume stays on {transition.from_node}: {reason}")
        if is_expected:
            return Plan(
                spec=state.spec, result=_result(transition, "Running", message=f"Waiting for {claim}.")
            )
    return Plan(spec=replace(state.spec, source=None))


def _forbidden_target(state: VolumeState, transition: VolumeTransition) -> str:
    """Return why a target that is still receiving data must no longer get it."""
    target = transition.to_node
    is_receiving = state.primary != target or transition.action in {"Restore", "Import"}
    refusal = permission_refusal(state, target) if is_receiving and target != transition.from_node else ""
    return refusal and f"node {target} {refusal}"


def _plan_copy(state: VolumeState, transition: VolumeTransition) -> Plan:
    """Advance a move when all volumes of its pods have completed the current step."""
    target = transition.to_node
    spec = state.spec
    group = [state.volume, *(each for each in state.siblings if primary_name(each) == state.primary)]
    if not spec.handover:
        text = f"Copying the data to {target}."
        if all(copy_on(each, target).time and not copy_on(each, target).error for each in group):
            # A resourceVersion never repeats, so no report of an earlier handover can match.
            spec = replace(spec, handover=state.volume.metadata.resource_version)
    else:
        text = f"Stopping the pods and copying the last changes to {target}."
        if all(each.spec.handover and copy_on(each, target).handover == each.spec.handover for each in group):
            spec = switch(state, transition, source=VolumeSource(type="Standby"))
    return Plan(spec=spec, result=_result(transition, "Running", message=text))


def _recorded_failure(volume: LocalVolume, transition: VolumeTransition) -> str:
    result = volume.status.result
    return result.message if result and (result.id, result.state) == (transition.id, "Failed") else ""


def _cancellation(state: VolumeState, transition: VolumeTransition) -> str:
    request = state.spec.request
    is_canceled = transition.is_requested and (request is None or request.id != transition.id)
    if is_canceled and transition.from_node == transition.to_node:
        # The pods start as soon as the node has the new data, so a return could discard their writes.
        return (
            "the request was canceled. If the node had already installed the new data, it keeps that data, "
            "and `edgekube volume list` shows where it has set the previous data aside"
        )
    return "the request was canceled" if is_canceled else ""


def _copy_failure(state: VolumeState, transition: VolumeTransition) -> str:
    for node in (transition.from_node, transition.to_node):
        if not state.is_online(node):
            return f"node {node} became unavailable"
    if not state.is_primary_healthy:
        return "its data is missing"
    report = state.report(transition.to_node)
    is_running = any(
        pod.status.phase == "Running" and not pod.metadata.deletion_timestamp for pod in state.pods
    )
    if report and report.image_error and is_running and not state.spec.handover:
        return f"node {transition.to_node} is not prepared for the pod. {report.image_error}"
    if any(map(missed_backup_of, (state.volume, *state.siblings))):
        return "the pod's volumes are from different moments, because only some were restored"
    for sibling in (each for each in state.siblings if primary_name(each) == state.primary):
        other = sibling.spec.transition
        if _recorded_failure(sibling, transition) or (other and other.to_node != transition.to_node):
            return f"the claim {sibling.spec.claim_name} of the same pod cannot move to {transition.to_node}"
    return step_error(state.volume) if state.error_seconds >= COPY_ERROR_SECONDS else ""


def _target_failure(state: VolumeState, transition: VolumeTransition) -> str:
    target = transition.to_node
    if has_binding_promise(state, target):
        return "that node has booted without the server, and may have newer data"
    if state.is_online(target):
        is_retried = transition.action in {"Move", "Failover"} and state.error_seconds < COPY_ERROR_SECONDS
        return "" if is_retried else step_error(state.volume)
    # The target may have the only good data. The transition waits for it, unless there is an alternative.
    has_old_data = transition.action in {"Move", "Failover"} and state.is_online(transition.from_node)
    is_given_up = state.is_written_off(target) and state.spec.request is not None
    return f"node {target} became unavailable" if has_old_data or is_given_up else ""


def _revert(state: VolumeState, transition: VolumeTransition, *, message: str) -> Plan:
    """Return to the data that the volume had before the transition."""
    spec = state.spec
    if state.primary == transition.to_node:
        spec = with_roles(state, {transition.to_node: "Standby", transition.from_node: "Primary"})
        promoted_on = transition.to_node if transition.action in {"Failover", "UseStandby"} else ""
        source = VolumeSource(type="Existing", epoch=transition.from_epoch, promoted_on=promoted_on)
        spec = replace(spec, epoch=state.next_epoch, source=source)
    return Plan(
        spec=replace(spec, handover="", transition=None),
        result=_result(transition, "Failed", message=message),
        event=EventToRecord(WARNING, "VolumeChangeFailed", message),
    )


def _finish(state: VolumeState, transition: VolumeTransition) -> Plan:
    target = transition.to_node
    text = {
        "Move": f"The volume has moved to {target}.",
        "UseData": f"The volume now uses the data on {target}.",
        "Restore": f"The backup was restored on {target}.",
        "Import": f"The files were imported on {target}.",
        "StartEmpty": f"The volume has started empty on {target}.",
    }.get(transition.action, f"The volume now uses the copy on {target}.")
    spec = replace(state.spec, transition=None)
    if transition.action in {"Restore", "Import", "StartEmpty"}:
        spec = replace(spec, restored_at=format_time(state.now))
    return Plan(
        spec=spec,
        persistent=on_primary(state),
        evict=stranded_pods(state),
        result=_result(transition, "Succeeded", message=text),
        event=EventToRecord(NORMAL, "VolumeChanged", text),
    )


def stranded_pods(state: VolumeState) -> list[core_v1.Pod]:
    """Return the pods that cannot start, because they are bound to another node than the primary."""
    pods = (pod for pod in state.pods if pod.spec.node_name not in {"", state.primary})
    return [pod for pod in pods if not pod.metadata.deletion_timestamp]


def _result(
    transition: VolumeTransition, outcome: Literal["Running", "Succeeded", "Failed"], *, message: str
) -> RequestResult | None:
    """Return the progress of a transition. One without an ID keeps the result of the last request."""
    return RequestResult(id=transition.id, state=outcome, message=message) if transition.id else None
