"""Keeps the data of a protected volume for some days after its deletion. These functions do no I/O.

Every kind of deletion ends with the removal of the PersistentVolume. That of a protected volume lacks the
finalizer that makes a node delete the data, so it disappears at once, and no claim can bind to it. The
LocalVolume stays, and its nodes keep their roles. A new PersistentVolume with its name ends the retention.

The period is counted in hours of the leader's monotonic clock, so a wrong date cannot shorten it.
"""

from msgspec.structs import replace

from edgekube.api.edge.local_volumes import (
    RETENTION_HOURS,
    LocalVolumeSpec,
    LocalVolumeStatus,
    SavedClaim,
    VolumeRetention,
    outlives_claim,
)
from edgekube.api.helpers.persistent_volumes import (
    is_being_reclaimed,
    is_deleted_and_unbound,
    storage_class_name,
    without_binding_annotations,
)
from edgekube.lib.clock import format_time
from edgekube.server.controllers.volumes.local_volumes.standbys import with_roles
from edgekube.server.controllers.volumes.local_volumes.state import Plan, VolumeState

HOUR_SECONDS = 3600.0


def plan_retention(state: VolumeState) -> Plan | None:
    """Start, continue or end the retention of a volume's data. Return None if none of that applies."""
    spec = state.spec
    persistent = state.persistent
    if spec.discard and _has_discard_ended(state):
        return Plan(spec=replace(spec, discard=None), message=state.volume.status.message)
    if persistent and not is_deleted_and_unbound(persistent):
        return Plan(spec=replace(spec, retention=None)) if spec.retention else None
    if not (state.primary and outlives_claim(spec)) or (persistent and is_being_reclaimed(persistent)):
        return None
    return Plan(spec=_retained_spec(state))


def _retained_spec(state: VolumeState) -> LocalVolumeSpec:
    spec = state.spec
    if spec.retention is None:
        saved = _saved_claim(state)
        hours = RETENTION_HOURS if saved and saved.reclaim_policy == "Delete" else None
        return replace(spec, retention=VolumeRetention(since=format_time(state.now), hours=hours))
    if spec.retention.hours is None or state.volume.status.retained_hours < spec.retention.hours:
        return spec
    spec = with_roles(state, {each.node: "Deleted" for each in spec.placements})
    return replace(spec, retention=None, source=None, handover="", transition=None, request=None, review=None)


def _has_discard_ended(state: VolumeState) -> bool:
    """Return whether the nodes have deleted the data in `spec.discard`, or may have set other data aside."""
    discard = state.spec.discard
    if discard is None or discard.epoch != state.spec.epoch:
        return True
    reported = (f"{each.node}:{path}" for each in state.volume.status.nodes for path in each.set_aside_paths)
    return set(discard.locations).isdisjoint(reported)


def recovery_status(state: VolumeState) -> LocalVolumeStatus:
    """Return the status with the facts that backups and a recovery need after the pods and claim are gone."""
    status = state.volume.status
    if not state.spec.is_protected:
        return status
    if state.claim:
        status = replace(status, siblings=tuple(each.metadata.name for each in state.siblings))
    hours = status.retained_hours if state.spec.retention else 0
    if state.spec.retention and state.spec.retention.hours and state.uncounted_seconds >= HOUR_SECONDS:
        hours += 1
    return replace(status, claim=_saved_claim(state), retained_hours=hours)


def _saved_claim(state: VolumeState) -> SavedClaim | None:
    saved = state.volume.status.claim
    if (persistent := state.persistent) is None:
        return saved
    saved = replace(
        saved or SavedClaim(),
        storage_class_name=storage_class_name(persistent),
        storage=persistent.spec.capacity.get("storage", "0"),
        access_modes=persistent.spec.access_modes,
        reclaim_policy=persistent.spec.persistent_volume_reclaim_policy or "Retain",
    )
    if state.claim is None:
        return saved
    meta = state.claim.metadata
    return replace(saved, labels=dict(meta.labels), annotations=without_binding_annotations(meta.annotations))
