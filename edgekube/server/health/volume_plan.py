"""Summarize where a volume's data is, how it is protected, and which problems it has.

`edgekube volume list`, `edgekube status` and all dashboards show the resulting VolumeSummary. The functions
in this module do no I/O.
"""

import re
from collections.abc import Container, Iterator, Mapping, Sequence

import msgspec

from edgekube.api import cron
from edgekube.api.edge.copy_evidence import (
    CopyAges,
    copy_age,
    is_current,
    no_confirmations,
    stale_after_seconds,
)
from edgekube.api.edge.local_volumes import (
    MAX_SET_ASIDE_PATHS,
    LocalVolume,
    StandbyCopy,
    VolumeBackupStatus,
    VolumeNodeStatus,
    has_promoted_copy,
    missed_backup_of,
    primary_of,
    report_of,
)
from edgekube.api.edge.standby_images import downloading_nodes
from edgekube.api.kinds.edgekube_v1 import VolumeCopy, VolumeStatus, VolumeSummary
from edgekube.api.types import meta_v1
from edgekube.lib.clock import format_time, parse_time
from edgekube.lib.problems import Problem, Subject
from edgekube.lib.problems.catalog.volumes import ENTRIES
from edgekube.server.health.pod_failures import MAX_MESSAGE, printable

BACKUP_GRACE_SECONDS = 2 * 3600
"""A backup is overdue if it has been due for this time."""
WAITING_GRACE_SECONDS = 900
"""After this time, a backup that still waits to start is also overdue if the next one is due."""


_BUSY: Mapping[str, VolumeStatus] = {"Move": "Moving", "Restore": "Restoring", "Import": "Restoring"}
"""The status of a volume while an action is in progress."""


def plan_summary(
    volume: LocalVolume,
    online: Mapping[str, bool],
    *,
    now: float,
    out_of_service: Container[str] = (),
    copy_ages: CopyAges = no_confirmations,
    siblings: Sequence[LocalVolume] = (),
    is_starting: bool = False,
    backup_schedule: str = "",
) -> VolumeSummary | None:
    """Return the summary of a volume, or None if the volume is being deleted.

    Args:
        online: Whether each of the volume's nodes is online. Removed nodes have no entry.
        now: The server's time in Unix seconds.
        out_of_service: The nodes that the owner has tainted as out of service.
        siblings: The other volumes of its pods.
        is_starting: Whether the server has just started, so that the nodes' confirmations may be missing.
        backup_schedule: The cron schedule of the backups, or "" if they are off.
    """
    primary = primary_of(volume)
    if primary is None:
        return None
    report = report_of(volume, primary.node) or VolumeNodeStatus(node=primary.node)
    result = volume.status.result
    # A request that is withdrawn before its transition has begun keeps its last result.
    is_running = result and result.state == "Running" and (volume.spec.request or volume.spec.transition)
    backup = volume.status.backup
    summary = VolumeSummary(
        metadata=meta_v1.ObjectMeta(
            name=volume.spec.claim_name,
            namespace=volume.spec.claim_namespace,
            uid=volume.metadata.uid,
            creation_timestamp=volume.metadata.creation_timestamp,
        ),
        volume=volume.metadata.name,
        node=primary.node,
        status=_status(volume, report, online=online),
        progress=printable(result.message, MAX_MESSAGE) if result and is_running else "",
        used_bytes=report.used_bytes,
        standby_nodes=tuple(_standby_nodes(volume, online)),
        copies=tuple(_copies(volume, report, online=online, confirmed=copy_ages(volume), now=now)),
        backup_time=_valid_time(backup.time) if backup and not backup.missing_since else "",
        set_aside=tuple(
            f"{each.node}:{printable(path, MAX_MESSAGE)}"
            for each in volume.status.nodes
            if each.node in online
            for path in each.set_aside_paths[:MAX_SET_ASIDE_PATHS]
        ),
    )
    lacks_taint = primary.node not in out_of_service
    if problem := _review_problem(volume, summary, online=online, lacks_taint=lacks_taint):
        return msgspec.structs.replace(summary, problems=(problem,))
    messages = dict(_data_problems(volume, summary, report=report))
    messages.update(_disk_image_problems(volume, online))
    if summary.status == "Ready" and not any(map(missed_backup_of, (volume, *siblings))):
        messages.update(
            _copy_problems(
                volume,
                summary,
                report=report,
                online=online,
                now=now,
                is_starting=is_starting,
                siblings=siblings,
            )
        )
        messages.update(_takeover_problems(volume))
    elif summary.status == "Moving" and (failed := [each for each in report.standbys if each.error]):
        messages["CopyFailed"] = f"The copy to {failed[0].node} has failed: {failed[0].error.rstrip('.')}."
    elif summary.status == "Pending" and volume.status.message:
        messages["CopyMissing"] = volume.status.message
    if backup:
        schedule = "" if volume.spec.is_ephemeral else backup_schedule
        delay = _backup_delay((volume, *siblings), report)
        is_waiting = report.backup is not None and report.backup.state == "Waiting"
        messages.update(_backup_problems(backup, delay, schedule=schedule, now=now, is_waiting=is_waiting))
    recovery = _recovery(volume, summary, online=online)
    needs_taint = lacks_taint and any(online[each.node] for each in summary.copies)
    problems = (
        _describe(
            kind,
            summary,
            recovery=recovery,
            message=messages[kind],
            needs_taint=needs_taint,
            missed_backup=report.missed_backup,
        )
        for kind in ENTRIES
        if kind in messages
    )
    return msgspec.structs.replace(summary, problems=tuple(problems))


def _review_problem(
    volume: LocalVolume, summary: VolumeSummary, *, online: Mapping[str, bool], lacks_taint: bool
) -> Problem | None:
    """Return the decision that the owner must make after a restore of the server, if there is one."""
    review = volume.spec.review
    if review is None or not review.finding or (summary.status == "Offline" and not review.suggested_node):
        return None
    reason = "DataConflict" if review.finding == "Conflict" else "DataUnconfirmed"
    is_primary_missing = summary.status == "Offline" and lacks_taint
    variant = "" if review.suggested_node else "NoData"
    if not (is_primary_missing or online.get(review.suggested_node, True)):
        variant = "NodeOffline"
    return Problem(
        reason="FailoverWaiting" if is_primary_missing else reason,
        message=printable(volume.status.message, 2 * MAX_MESSAGE),
        subject=Subject(kind="Volume", namespace=summary.metadata.namespace, name=summary.metadata.name),
        values={"node": summary.node if is_primary_missing else review.suggested_node},
        variant=variant,
    )


def _status(volume: LocalVolume, report: VolumeNodeStatus, *, online: Mapping[str, bool]) -> VolumeStatus:
    if report.node not in online:
        return "Stranded"
    if report.state == "Missing":
        return "Missing"
    if not online[report.node]:
        return "Offline"
    if volume.spec.transition:
        return _BUSY.get(volume.spec.transition.action, "Pending")
    return "Ready" if report.state == "Ready" else "Pending"


def _sent_to(node: str, report: VolumeNodeStatus) -> StandbyCopy:
    return next((each for each in report.standbys if each.node == node), StandbyCopy(node=node))


def _standby_nodes(volume: LocalVolume, online: Mapping[str, bool]) -> list[str]:
    return [each.node for each in volume.spec.placements if each.role == "Standby" and each.node in online]


def _copies(
    volume: LocalVolume,
    report: VolumeNodeStatus,
    *,
    online: Mapping[str, bool],
    confirmed: Mapping[str, float],
    now: float,
) -> Iterator[VolumeCopy]:
    """Yield the copies that the standby nodes confirm. The primary cannot know if one has lost its disk."""
    is_checked = online.get(report.node, False) and report.state == "Ready"
    for node in _standby_nodes(volume, online):
        if (own := report_of(volume, node)) and own.state == "Ready":
            sent = _sent_to(node, report)
            if is_checked and online[node] and is_current(volume, sent, confirmed=confirmed):
                # The summary of an idle volume must not change with each check.
                yield VolumeCopy(node=node, time=_valid_time(sent.time), is_current=True)
            else:
                age = copy_age(sent, confirmed, now=now)
                yield VolumeCopy(node=node, time="" if age is None else format_time(now - age))


def _valid_time(text: str) -> str:
    """Return a reported time in its standard form, or "" if it is not a plausible time."""
    seconds = parse_time(text)
    return format_time(seconds) if 0 < seconds < 1 << 32 else ""


def _data_problems(
    volume: LocalVolume, summary: VolumeSummary, *, report: VolumeNodeStatus
) -> Iterator[tuple[str, str]]:
    node = summary.node
    if summary.status == "Stranded":
        yield (
            "DataStranded",
            f"Its data was on {node}, which no longer belongs to the cluster. {volume.status.message}",
        )
    elif summary.status == "Missing":
        yield (
            "DataMissing",
            f"{volume.status.message} {node} reports: {report.message or 'The data was not found.'}".strip(),
        )
    elif summary.status == "Offline":
        if volume.status.needs_decision:
            yield "FailoverRefused", volume.status.message
        elif summary.copies:
            reason = volume.status.message or f"Its pod may still be running on {node}."
            oldest = min(each.time for each in summary.copies) or "the last copy"
            yield "FailoverWaiting", f"{reason} A failover can lose all changes since {oldest}."
        else:
            yield (
                "VolumeOffline",
                f"Its only usable copy is on {node}."
                if volume.spec.copies > 1
                else f"Its only copy is on {node}.",
            )
    elif report.state == "Pending" and report.message:
        yield "DataNotPrepared", f"{node} reports: {report.message}"
    elif report.missed_backup and not volume.spec.request:
        yield (
            "RestoreIncomplete",
            "Its pods, copies and backups wait, because the volumes are from different moments.",
        )


def _copy_problems(
    volume: LocalVolume,
    summary: VolumeSummary,
    *,
    report: VolumeNodeStatus,
    online: Mapping[str, bool],
    now: float,
    is_starting: bool,
    siblings: Sequence[LocalVolume],
) -> Iterator[tuple[str, str]]:
    stale_before = now - stale_after_seconds(volume)
    created = volume.metadata.creation_timestamp
    nodes = summary.standby_nodes
    if len(nodes) < volume.spec.copies - 1:
        yield "CopyMissing", volume.status.message or "No suitable standby node was found."
    copies = {each.node: each for each in summary.copies}
    blockers = [each.spec.claim_name for each in siblings if each.spec.copies > 1 and _stays_plain(each)]
    if _stays_plain(volume):
        return
    for node in nodes:
        copy = copies.get(node)
        own = report_of(volume, node)
        if not online[node]:
            yield "CopyStale" if copy else "CopyMissing", f"The standby node {node} is offline."
        elif blockers:
            yield "CopyBlocked", f"The claim {blockers[0]} has no disk image yet."
        elif error := (own.message if own else "") or _sent_to(node, report).error:
            yield "CopyFailed", f"The copy to {node} has failed: {error.rstrip('.')}. {volume.status.message}"
        elif copy is None and parse_time(created) < stale_before:
            yield "CopyMissing", f"The first copy to {node} is not complete yet."
        elif is_starting and _sent_to(node, report).is_current:
            continue
        elif copy and not copy.is_current and parse_time(copy.time or created) < stale_before:
            yield "CopyStale", f"The copy on {node} is from {copy.time or 'an unknown time'}."


def _stays_plain(volume: LocalVolume) -> bool:
    """Return whether a volume cannot be copied, for a reason that `_disk_image_problems` reports."""
    primary = primary_of(volume)
    report = report_of(volume, primary.node) if primary and volume.spec.is_protected else None
    return bool(report and not report.has_snapshots and (report.disk_image_error or report.needs_consent))


def _takeover_problems(volume: LocalVolume) -> Iterator[tuple[str, str]]:
    for node in downloading_nodes(volume):
        if (report := report_of(volume, node)) and report.image_error:
            yield "StandbyNotReady", f"Node {node} is not prepared for the pod. {report.image_error}"
    if volume.status.failover_obstacle:
        yield "StandbyNotReady", volume.status.failover_obstacle


def _due_since(backup: VolumeBackupStatus, schedule: str) -> float | None:
    """Return when the next backup is due. The stored time is not set while a verification hangs."""
    if backup.due_since:
        return parse_time(backup.due_since)
    last = parse_time(backup.recorded_at)
    return cron.parse(schedule).next(last) if schedule and last else None


def _disk_image_problems(volume: LocalVolume, online: Mapping[str, bool]) -> Iterator[tuple[str, str]]:
    # The primary comes last, so that its message replaces that of a standby.
    for placement in sorted(volume.spec.placements, key=lambda each: each.role == "Primary"):
        report = report_of(volume, placement.node)
        if report is None or report.node not in online:
            continue
        if report.is_damaged:
            what = "the data that the pods use" if placement.role == "Primary" else "its standby copy"
            yield "DataDamaged", f"{report.node} cannot read a part of {what}."
        if report.needs_consent and volume.spec.is_protected:
            yield "ConversionWaiting", f"{report.node} must stop them to move the data into a disk image."
        if report.disk_image_error and volume.spec.is_protected:
            yield "DiskImageFailed", f"{report.node} reports: {report.disk_image_error}"


def _backup_delay(group: Sequence[LocalVolume], report: VolumeNodeStatus) -> str:
    """Return why a due backup has not ended, or "" if that is unknown. `group` has the volumes of its pod."""
    if any(each.status.backup and each.status.backup.is_in_maintenance for each in group):
        return "The server is verifying the earlier backups."
    if report.backup and report.backup.state == "Running":
        return f"{report.node} has started it, but has not finished it."
    return report.backup.message if report.backup else ""


def _backup_problems(
    backup: VolumeBackupStatus, delay: str, *, schedule: str, now: float, is_waiting: bool
) -> Iterator[tuple[str, str]]:
    if backup.damage:
        yield "BackupDamaged", backup.damage
    if backup.missing_since:
        failure = f"The last attempt has failed: {backup.error}" if backup.error else ""
        yield "BackupMissing", f"{backup.destination} has lacked it since {backup.missing_since}. {failure}"
        if not backup.size_limit:
            return
    elif backup.maintenance_error:
        yield "BackupUnverified", backup.maintenance_error
    if backup.error:
        yield "BackupTooLarge" if backup.size_limit else "BackupFailed", backup.error
    elif due := _due_since(backup, schedule):
        deadline = due + BACKUP_GRACE_SECONDS
        if is_waiting and schedule and (following := cron.parse(schedule).next(due)):
            deadline = min(deadline, max(following, due + WAITING_GRACE_SECONDS))
        if now > deadline:
            yield "BackupOverdue", f"A backup has been due since {format_time(due)}. {delay}"


def _describe(
    reason: str,
    summary: VolumeSummary,
    *,
    recovery: tuple[str, str],
    message: str,
    needs_taint: bool,
    missed_backup: str,
) -> Problem:
    meta = summary.metadata
    values = {"node": summary.node}
    if reason == "BackupTooLarge":
        values["volume"] = summary.volume
    if reason == "RestoreIncomplete":
        # The owner pastes this command into a shell, and a node can report any text.
        values["backup"] = missed_backup if re.fullmatch(r"[0-9a-f]{1,64}", missed_backup) else "ID"
    is_ready = summary.status == "Ready"
    conditions = {"FailoverWaiting": needs_taint, "BackupFailed": is_ready, "BackupMissing": is_ready}
    if reason in {"DataMissing", "DataStranded"}:
        advice, command = recovery
        values |= {
            "recovery": advice,
            "recovery_command": command.format(claim=f"{meta.name} -n {meta.namespace}"),
        }
    # A failed protection is listed by itself, because it matters even if the node's outage is expected.
    return Problem(
        reason=reason,
        message=printable(message.strip(), 2 * MAX_MESSAGE),
        subject=Subject(kind="Volume", namespace=meta.namespace, name=meta.name),
        values=values,
        variant="" if conditions.get(reason, True) else "OtherCause",
        caused_by=(Subject.node(summary.node),) if reason == "VolumeOffline" else (),
    )


def _recovery(volume: LocalVolume, summary: VolumeSummary, *, online: Mapping[str, bool]) -> tuple[str, str]:
    """Return the advice and the command that recover the newest data of a lost volume."""
    if newer := [each.node for each in summary.copies if not each.time or each.time >= summary.backup_time]:
        return _use_copy(newer, online, advice="Otherwise, use the standby copy:")
    reports = [each for each in volume.status.nodes if each.node in online]
    holders = {each.node for each in reports if each.has_copy or has_promoted_copy(volume, each.node)}
    # The server refuses to replace the copy of a node that reports an error, which may be a missing disk.
    holders.update(each.node for each in reports if each.message and each.node in summary.standby_nodes)
    if volume.status.backup and volume.status.backup.missing_since and not holders:
        advice = (
            "Otherwise, bring back the files of the last backup, restore an earlier one with "
            "`edgekube backup restore --backup ID`, or run `edgekube volume start-empty`. To list the "
            "backups, run:"
        )
        return advice, "edgekube backup list {claim}"
    if summary.backup_time and (summary.copies or not holders):
        flag = " --discard-standby" if summary.copies else ""
        return "Otherwise, restore the newest backup:", f"edgekube backup restore{flag} {{claim}}"
    holders.update(set(summary.standby_nodes) - {each.node for each in reports})
    if holders:
        # While a standby is offline, the server does not select the older copy of a retired node.
        nodes = holders.intersection(summary.standby_nodes) or holders
        return _use_copy(
            sorted(nodes), online, advice="Otherwise, try the standby node, which may have an older copy:"
        )
    advice = "No standby copy and no backup is known."
    if holder := next(
        (each.node for each in reports if each.set_aside_paths and each.node != summary.node), ""
    ):
        advice += f" To try the data that {holder} has set aside, run `use-standby` with `--to {holder}`."
    return f"{advice} To continue without the data, run:", "edgekube volume start-empty {claim}"


def _use_copy(nodes: Sequence[str], online: Mapping[str, bool], *, advice: str) -> tuple[str, str]:
    if any(online[node] for node in nodes):
        return advice, "edgekube volume use-standby {claim}"
    return (
        f"Otherwise, bring {nodes[0]} back to use its standby copy. If it is lost too, remove that node.",
        "",
    )
