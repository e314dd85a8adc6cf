"""Decides the next step for one LocalVolume. The functions in this module do no I/O."""

import dataclasses

from msgspec.structs import replace

from edgekube.api.edge.local_volumes import LocalVolumeSpec, LocalVolumeStatus
from edgekube.api.helpers.persistent_volumes import Volume, is_being_reclaimed, is_deleted_and_unbound
from edgekube.api.types import core_v1
from edgekube.lib.clock import parse_time
from edgekube.server.controllers.volumes.local_volumes.failover import plan_failover
from edgekube.server.controllers.volumes.local_volumes.fencing import current_fencing, fencing_to_record
from edgekube.server.controllers.volumes.local_volumes.images import standby_images
from edgekube.server.controllers.volumes.local_volumes.persistent_volumes import (
    is_ephemeral,
    new_local_volume,
    on_primary,
)
from edgekube.server.controllers.volumes.local_volumes.promises import promises_to_release
from edgekube.server.controllers.volumes.local_volumes.retention import plan_retention, recovery_status
from edgekube.server.controllers.volumes.local_volumes.review import plan_review
from edgekube.server.controllers.volumes.local_volumes.set_aside import plan_pruning
from edgekube.server.controllers.volumes.local_volumes.settings import with_settings
from edgekube.server.controllers.volumes.local_volumes.standbys import (
    failover_obstacle,
    plan_standbys,
    with_roles,
    without_forbidden_standbys,
)
from edgekube.server.controllers.volumes.local_volumes.state import Plan, VolumeState, standby_names
from edgekube.server.controllers.volumes.local_volumes.transitions import (
    plan_transition,
    step_error,
    stranded_pods,
)
from edgekube.server.controllers.volumes.local_volumes.triggers import (
    follow_sibling,
    join_promotion,
    plan_drain,
    plan_request,
    promotion_to_join,
)
from edgekube.server.controllers.volumes.local_volumes.users import (
    MAX_USERS,
    has_departing_users,
    known_users,
)

LATE_POD_SECONDS = 10.0
"""The time after a transition in which the scheduler may still bind a new pod to the previous primary."""


def plan(state: VolumeState) -> Plan:
    """Return the next step for a volume. Each write causes another call, until nothing changes."""
    return plan_retention(state) or _plan_placement(state)


def _plan_placement(state: VolumeState) -> Plan:
    persistent = state.persistent
    if persistent is None or is_deleted_and_unbound(persistent):
        return Plan(spec=replace(_deleted_spec(state), review=None))
    if not state.primary:
        return Plan(spec=_recreated_spec(state, persistent))
    return plan_review(state) or plan_pruning(state) or _plan_confirmed(state, persistent)


def _plan_confirmed(state: VolumeState, persistent: Volume) -> Plan:
    transition = state.spec.transition
    spec = _refreshed_spec(state, persistent)
    updated = None if transition else on_primary(state)
    if spec != state.spec or updated:
        return Plan(spec=spec, persistent=updated, message=state.volume.status.message)
    if transition:
        return plan_transition(state, transition)
    if spec.request:
        return plan_request(state, spec.request)
    planned = join_promotion(state) or follow_sibling(state) or _plan_protection(state)
    return dataclasses.replace(planned, evict=_late_pods(state)) if planned.spec == state.spec else planned


def _late_pods(state: VolumeState) -> list[core_v1.Pod]:
    """Return the pods that the scheduler has bound to the previous primary before it saw the change.

    A pod that was created later has a fixed `nodeName`. Evicting it would only create another such pod.
    """
    limit = state.now - state.same_primary_seconds + LATE_POD_SECONDS
    return [pod for pod in stranded_pods(state) if parse_time(pod.metadata.creation_timestamp) <= limit]


def planned_status(state: VolumeState, planned: Plan) -> LocalVolumeStatus:
    """Return the new status. It omits the reports of former nodes, which would mislead if a node returned."""
    status = recovery_status(state)
    nodes = {each.node for each in state.spec.placements}
    reports = tuple(each for each in status.nodes if each.node in nodes)
    return replace(
        status,
        nodes=reports,
        result=planned.result or status.result,
        message=planned.message,
        needs_decision=planned.needs_decision,
        failover_obstacle=failover_obstacle(state),
        users=tuple(known_users(state)[:MAX_USERS]),
    )


def sends_data_elsewhere(state: VolumeState, planned: Plan) -> bool:
    """Return whether a plan makes a node a standby or the primary, or starts a transition."""
    changed = set(planned.spec.placements) - set(state.spec.placements)
    is_starting = planned.spec.transition is not None and state.spec.transition is None
    return is_starting or any(each.role in {"Primary", "Standby"} for each in changed)


def depends_on_time(state: VolumeState) -> bool:
    """Return whether the plan can change although no object changes."""
    standbys = standby_names(state.volume)
    has_offline_node = bool(standbys) and not all(map(state.is_online, (state.primary, *standbys)))
    # A drain may be waiting for room on another node, and the controller does not watch the pods there.
    is_draining = bool(standbys) and any(not pod.spec.node_name for pod in state.pods)
    return (
        has_offline_node
        or state.spec.review is not None
        or is_draining
        or has_departing_users(state)
        or bool(step_error(state.volume))
        or bool(state.spec.transition and state.siblings)
        or current_fencing(state) != state.spec.fencing
    )


def _plan_protection(state: VolumeState) -> Plan:
    spec = state.spec
    if spec.copies > 1 and not state.is_online(state.primary):
        return plan_failover(state)
    planned = (plan_drain(state) or plan_standbys(state)) if state.is_primary_healthy else Plan(spec=spec)
    others = (each.node for each in spec.placements if each.role != "Primary" and each.node in state.nodes)
    if newer := next(filter(state.has_newer_data, others), ""):
        command = f"edgekube volume use-data {spec.claim_name} -n {spec.claim_namespace} --node {newer}"
        message = f"Node {newer} reports newer data. To use it, run `{command}`."
        return Plan(spec=planned.spec, event=planned.event, message=message)
    return planned


def _refreshed_spec(state: VolumeState, persistent: Volume) -> LocalVolumeSpec:
    """Update the fields that follow from the claim, the StorageClass, the pods and the nodes' reports."""
    spec = replace(_without_deleted(state), fencing=fencing_to_record(state))
    spec = replace(spec, released_promises=promises_to_release(state))
    if claim := persistent.spec.claim_ref:
        spec = replace(spec, claim_namespace=claim.namespace, claim_name=claim.name)
    if state.claim:
        spec = replace(spec, is_ephemeral=is_ephemeral(state.claim))
    spec = with_settings(state, spec)
    if spec.transition:
        return spec
    spec = replace(without_forbidden_standbys(state, spec), standby_images=standby_images(state))
    cause = spec.request or promotion_to_join(state)
    if cause is None or spec.handover != cause.id:
        spec = replace(spec, handover="")
    if (report := state.report(state.primary)) and report.state == "Ready":
        return replace(spec, source=None, epoch=report.epoch)
    return spec


def _without_deleted(state: VolumeState) -> LocalVolumeSpec:
    """Remove the placements of the nodes that have deleted their data."""
    remaining = (
        each
        for each in state.spec.placements
        if each.role != "Deleted" or not state.reports(each.node, "Deleted")
    )
    return replace(state.spec, placements=tuple(remaining))


def _deleted_spec(state: VolumeState) -> LocalVolumeSpec:
    """Return the spec of a volume whose PersistentVolume is deleted.

    A node that loses its placement keeps its data. A missing PersistentVolume counts as retained, because its
    reclaim policy is unknown. So does one whose finalizer a disabled provisioner has removed.
    """
    if not state.primary:
        return _without_deleted(state)
    nodes = [each.node for each in state.spec.placements]
    if state.persistent is None or not is_being_reclaimed(state.persistent):
        nodes = [node for node in standby_names(state.volume) if _has_only_redundant_data(state, node)]
    spec = with_roles(state, dict.fromkeys(nodes, "Deleted")) if nodes else state.spec
    placements = tuple(each for each in spec.placements if each.role == "Deleted")
    return replace(spec, placements=placements, source=None, handover="", transition=None, request=None)


def _has_only_redundant_data(state: VolumeState, node: str) -> bool:
    report = state.report(node)
    has_own_data = report is None or bool(report.set_aside_paths) or state.has_newer_data(node)
    return state.is_primary_healthy and not has_own_data


def _recreated_spec(state: VolumeState, persistent: Volume) -> LocalVolumeSpec:
    """Return the spec for a PersistentVolume that was created again before all nodes had deleted its data."""
    if (new := new_local_volume(persistent, state.nodes)) is None:
        return _without_deleted(state)
    (primary,) = new.spec.placements
    others = (replace(each, role="Retired") for each in state.spec.placements if each.node != primary.node)
    return replace(new.spec, epoch=state.next_epoch, placements=(primary, *others))
