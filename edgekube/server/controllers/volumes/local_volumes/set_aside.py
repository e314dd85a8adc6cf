"""Enforces the size limit of a volume's set-aside data. These functions do no I/O."""

from pathlib import PurePosixPath

from msgspec.structs import replace

from edgekube.api.edge.local_volumes import (
    RETENTION_HOURS,
    UNUSED_DATA_PERCENT,
    LocalVolume,
    VolumeDiscard,
    VolumeNodeStatus,
    VolumeRequest,
    missed_backup_of,
    report_of,
)
from edgekube.client.control.events import NORMAL, EventToRecord
from edgekube.server.controllers.volumes.local_volumes.state import Plan, VolumeState, primary_name


def is_over_limit(report: VolumeNodeStatus) -> bool:
    """Return whether a node has set too much aside. One version is allowed, for undoing a restore."""
    paths = report.set_aside_paths
    # A node with very many versions reports only their parent directory.
    has_several = len(paths) > 1 or any(not PurePosixPath(each).name.isdecimal() for each in paths)
    return has_several and 100 * report.set_aside_bytes > UNUSED_DATA_PERCENT * report.disk_bytes > 0


def _is_intact(volume: LocalVolume) -> bool:
    report = report_of(volume, primary_name(volume))
    return report is not None and report.state == "Ready" and not report.is_damaged


def plan_pruning(state: VolumeState) -> Plan | None:
    """Delete a node's oldest version after the present data has been in use for a week, or return None."""
    spec = state.spec
    if spec.discard or spec.source or spec.transition or spec.request or spec.review:
        return None
    is_proven = state.same_primary_seconds >= RETENTION_HOURS * 3600
    if not (is_proven and state.is_online(state.primary) and _is_intact(state.volume)):
        return None
    for report in filter(None, (state.report(each.node) for each in spec.placements)):
        path = report.expendable_path
        if is_over_limit(report) and path in report.set_aside_paths[:-1] and state.is_online(report.node):
            text = f"Deleting {path} on {report.node}, because the set-aside data exceeds its size limit."
            return Plan(
                spec=replace(
                    spec, discard=VolumeDiscard(epoch=spec.epoch, locations=(f"{report.node}:{path}",))
                ),
                event=EventToRecord(NORMAL, "SetAsideDataPruned", text),
                message=state.volume.status.message,
            )
    return None


def set_aside_refusal(state: VolumeState, request: VolumeRequest) -> str:
    """Return why a request must not set more data aside, or "" if it may.

    The recovery of lost or damaged data is always allowed. All volumes of a pod get the same result, so that
    a command does not restore only some of them.
    """
    group = [state.volume, *state.lasting_siblings]
    result = state.volume.status.result
    completes_restore = request.action == "Restore" and missed_backup_of(state.volume)
    has_begun = completes_restore or (result and result.id == request.id)
    is_intact = state.is_online(state.primary) and all(map(_is_intact, group))
    if request.action not in {"Restore", "Import", "StartEmpty"} or has_begun or not is_intact:
        return ""
    for volume in group:
        if (report := report_of(volume, state.primary)) and is_over_limit(report):
            return (
                f"The set-aside data of {volume.spec.claim_name} uses more than {UNUSED_DATA_PERCENT}% of "
                f"its disk. First run `edgekube backup remove --prune {volume.metadata.name} "
                f"--only set-aside --node {state.primary}`."
            )
    return ""
