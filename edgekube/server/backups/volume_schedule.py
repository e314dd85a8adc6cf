"""Requests, records and verifies the backups of each volume. Only the leader runs this controller."""

import asyncio
import hashlib
import secrets
import time
from collections.abc import Callable, Sequence
from enum import Enum, auto

from edgekube.api.edge.backups import Backup, BackupConfiguration, backup_group, is_backup_requested
from edgekube.api.edge.local_volumes import (
    LocalVolume,
    VolumeNodeStatus,
    primary_of,
    report_of,
    used_bytes_of,
)
from edgekube.api.resource import Key, key_of
from edgekube.client.control.events import EventRecorder
from edgekube.client.control.object_cache import Lister
from edgekube.client.control.writer import ObjectWriter
from edgekube.lib.backoff import Backoff
from edgekube.lib.clock import format_time, parse_time
from edgekube.server.backups.destination import DestinationConnection, Repositories
from edgekube.server.backups.last_backup import SCHEDULED, is_awaited, refuse_while_missing
from edgekube.server.backups.records import CLOCK_CHECK_SECONDS, Record, plan_size_pruning, seconds_until_due
from edgekube.server.backups.retention import longest_retention, was_limit_raised
from edgekube.server.backups.settings import BackupError, Settings
from edgekube.server.backups.space import MAX_FILE_BYTES

FIRST_RETRY_SECONDS = 60.0
MAX_RETRY_SECONDS = 3600.0
MAX_MAINTAINED_NAMESPACES = 2
MAINTENANCE_WAIT_SECONDS = 10.0
SIBLING_WAIT_SECONDS = 2.0


class Step(Enum):
    """The next thing to do for a volume."""

    RESET = auto()
    """Start with an empty status, because the destination is new."""
    MARK_DUE = auto()
    REQUEST = auto()
    CONCLUDE = auto()
    """Record the outcome that the node has reported."""
    MAINTAIN = auto()
    """Verify the backups and apply the retention."""


def _primary_report(volume: LocalVolume) -> VolumeNodeStatus | None:
    primary = primary_of(volume)
    return report_of(volume, primary.node) if primary else None


def _has_outcome(volume: LocalVolume) -> bool:
    report = _primary_report(volume)
    attempt = report.backup if report else None
    if attempt is None or attempt.request != volume.spec.backup_request:
        return False
    return is_backup_requested(volume) and attempt.state in {"Succeeded", "Failed"}


def _is_settled(volume: LocalVolume) -> bool:
    """Return whether the primary has the data, and no backup, move or restore is in progress."""
    spec = volume.spec
    report = _primary_report(volume)
    is_busy = is_backup_requested(volume) or spec.source or spec.handover or spec.request
    return report is not None and report.state == "Ready" and not is_busy


def plan(
    volume: LocalVolume, configuration: BackupConfiguration, *, now: float, can_maintain: bool = True
) -> Step | float:
    """Return the next step, or the seconds after which to check the volume again.

    Without `can_maintain`, a maintenance would wait for other volumes, so a due backup precedes it.
    """
    status = volume.status.backup
    if status is None or status.destination != configuration.destination.url:
        return Step.RESET
    if status.is_in_maintenance or _has_outcome(volume):
        return Step.MAINTAIN if status.is_in_maintenance else Step.CONCLUDE
    last = parse_time(status.recorded_at) if status.recorded_at else None
    until_backup = seconds_until_due(configuration.schedule, last=last, now=now)
    if volume.spec.is_ephemeral or volume.spec.retention:
        until_backup = CLOCK_CHECK_SECONDS
    if not (until_backup or status.due_since) and primary_of(volume):
        return Step.MARK_DUE
    if not _is_settled(volume) or is_awaited(status.missing_since, now):
        return until_backup or CLOCK_CHECK_SECONDS
    verified = parse_time(status.verified_at) if status.verified_at else now
    until_maintenance = seconds_until_due(configuration.verify_schedule, last=verified, now=now)
    if status.maintenance_error:
        until_maintenance = min(until_maintenance, max(verified + MAX_RETRY_SECONDS - now, 0))
    # Maintenance comes first, because backups may be failing for lack of space.
    if status.size_limit == "Reached" or (not until_maintenance and (can_maintain or not status.due_since)):
        return Step.MAINTAIN
    return Step.REQUEST if status.due_since else min(until_backup, until_maintenance)


def plan_request(group: Sequence[LocalVolume]) -> list[LocalVolume]:
    """Return the volumes of a pod to back up with the first one, or none while one of them is busy.

    A volume that is on another node, or whose data is unavailable, must not prevent the others' backups.
    """
    first = _primary_report(group[0])
    available = [
        each
        for each in group
        if first
        and (report := _primary_report(each))
        and (report.node, report.state) == (first.node, "Ready")
    ]
    is_maintained = any(each.status.backup and each.status.backup.is_in_maintenance for each in available)
    return available if all(map(_is_settled, available)) and not is_maintained else []


async def patch_status(writer: ObjectWriter[LocalVolume], volume: LocalVolume, **fields: object) -> None:
    """Change fields of `status.backup`, which are given by their JSON names. Empty values are removed."""
    backup = {name: value or None for name, value in fields.items()}
    await writer.patch(key_of(volume), {"status": {"backup": backup}}, subresource="status")


class VolumeSchedule:
    """Carries out the steps of `plan`. It calls `on_first_backup` when a volume gets its first backup."""

    def __init__(
        self,
        volumes: Lister[LocalVolume],
        writer: ObjectWriter[LocalVolume],
        *,
        settings: Settings,
        destination: DestinationConnection,
        events: EventRecorder,
        on_first_backup: Callable[[], None],
    ) -> None:
        self._volumes = volumes
        self._writer = writer
        self._settings = settings
        self._destination = destination
        self._events = events
        self._on_first_backup = on_first_backup
        self._backoff = Backoff[Key](first=FIRST_RETRY_SECONDS, limit=MAX_RETRY_SECONDS)
        self._retry_times: dict[Key, float] = {}
        self._requesting = asyncio.Lock()
        self._maintained: set[str] = set()
        """The namespaces of which one volume is being maintained."""

    async def reconcile(self, key: Key) -> float | None:
        """Perform one step. Each step changes the volume, which causes the next call."""
        volume = self._volumes.get(key)
        if volume is None or not self._settings.encoded():
            self._forget_failures(key)
            if volume and volume.status.backup:
                await self._writer.patch(key, {"spec": {"backupRequest": None}})
                await self._writer.patch(key, {"status": {"backup": None}}, subresource="status")
            return None
        return await self._advance(volume, self._settings.current())

    async def _advance(self, volume: LocalVolume, configuration: BackupConfiguration) -> float | None:
        key = key_of(volume)
        namespace = volume.spec.claim_namespace
        can_maintain = namespace not in self._maintained and len(self._maintained) < MAX_MAINTAINED_NAMESPACES
        step = plan(volume, configuration, now=time.time(), can_maintain=can_maintain)
        delay = self._retry_times.get(key, 0.0) - time.monotonic()
        match step:
            case Step.RESET:
                self._forget_failures(key)
                empty = dict.fromkeys(
                    (
                        "id",
                        "time",
                        "recordedAt",
                        "missingSince",
                        "sizeLimit",
                        "error",
                        "verifiedAt",
                        "damage",
                        "maintenanceError",
                        "isInMaintenance",
                    )
                )
                await patch_status(self._writer, volume, destination=configuration.destination.url, **empty)
            case Step.MARK_DUE:
                await patch_status(self._writer, volume, dueSince=format_time(time.time()))
            case Step.REQUEST if delay > 0:
                return delay
            case Step.REQUEST:
                return await self._request(volume)
            case Step.CONCLUDE:
                await self._conclude(volume)
            case Step.MAINTAIN if not can_maintain:
                # Waiting in a queue would occupy the workers that the other steps need.
                return MAINTENANCE_WAIT_SECONDS
            case Step.MAINTAIN:
                self._maintained.add(namespace)
                try:
                    await self._maintain(volume, configuration)
                finally:
                    self._maintained.remove(namespace)
            case _:
                return step
        return None

    async def _request(self, volume: LocalVolume) -> float | None:
        """Give all volumes of a pod the same request, which makes their node capture them at one moment."""
        async with self._requesting:
            group = plan_request(backup_group(volume, lambda name: self._volumes.get(Key("", name))))
            if not group:
                return SIBLING_WAIT_SECONDS
            spec = {"backupRequest": SCHEDULED + secrets.token_hex(8)}
            await self._writer.patch(key_of(volume), if_unchanged(volume, spec=spec))
            for sibling in group[1:]:
                await self._writer.patch(key_of(sibling), {"spec": spec})
        return None

    def _forget_failures(self, key: Key) -> None:
        self._backoff.forget(key)
        self._retry_times.pop(key, None)

    async def _conclude(self, volume: LocalVolume) -> None:
        key = key_of(volume)
        request = volume.spec.backup_request
        status = volume.status.backup
        assert status is not None
        try:
            record = await self._record(volume)
        except BackupError as error:
            self._retry_times[key] = time.monotonic() + self._backoff.next(key)
            due_since = status.due_since or format_time(time.time())
            await patch_status(self._writer, volume, request=request, dueSince=due_since, error=str(error))
            return
        self._forget_failures(key)
        # Lost backups are still recorded, and only a verification reports them.
        verified_at = format_time(1) if status.missing_since else status.verified_at
        await patch_status(
            self._writer,
            volume,
            request=request,
            id=record.snapshot,
            time=format_time(record.data_time),
            recordedAt=format_time(record.time),
            missingSince="",
            sizeLimit="",
            verifiedAt=verified_at or format_time(record.time),
            dueSince="",
            error="",
        )
        if not status.id:
            self._on_first_backup()

    async def _record(self, volume: LocalVolume) -> Record:
        report = _primary_report(volume)
        assert report is not None
        assert report.backup is not None
        if report.backup.state == "Failed":
            raise BackupError(report.backup.message or f"{report.node} could not take the backup")
        request = report.backup.request
        # The request alone is no proof, because an agent that restarts can capture a volume again.
        moment = hashlib.sha256(f"{request} {report.backup.time}".encode()).hexdigest()[:16]
        backup = Backup(
            id=report.backup.id,
            time=format_time(max(1.0, min(parse_time(report.backup.time), time.time()))),
            moment=moment if volume.status.siblings else "",
            claim_namespace=volume.spec.claim_namespace,
            claim_name=volume.spec.claim_name,
            node=report.node,
            size_bytes=report.used_bytes,
            siblings=volume.status.siblings,
        )
        async with self._destination.open() as repositories:
            return await repositories.of(volume.metadata.name).add_record(backup, request=request)

    async def _maintain(self, volume: LocalVolume, configuration: BackupConfiguration) -> None:
        # The flag closes the gateways of all servers. If this server fails, the next leader starts again.
        start = if_unchanged(volume, status={"backup": {"isInMaintenance": True}})
        await self._writer.patch(key_of(volume), start, subresource="status")
        status = volume.status.backup
        assert status is not None
        size_limit = "Exhausted" if status.size_limit else ""
        try:
            async with self._destination.open() as repositories:
                await refuse_while_missing(volume, repositories, writer=self._writer)
                repository = repositories.of(volume.metadata.name, namespace=volume.spec.claim_namespace)
                excess = await _backups_over_limit(volume, repositories, configuration=configuration)
                discard = status.discard or [each.snapshot for each in excess]
                damage = await repository.maintain(configuration.retention, discard=discard)
                if excess and not damage:
                    self._report_pruning(volume, excess)
                # After a scheduled maintenance, the next refusal checks again whether backups may be deleted.
                if not damage and (discard or status.size_limit == "Exhausted"):
                    size_limit = ""
                if status.size_limit and not (damage or discard):
                    await repository.delete_unused_data()
        except BackupError as error:
            outcome = {"maintenanceError": f"the server could not verify and prune the backups: {error}"}
        else:
            outcome = {"maintenanceError": "", "damage": damage}
        await patch_status(
            self._writer,
            volume,
            isInMaintenance=False,
            discard=(),
            sizeLimit=size_limit,
            verifiedAt=format_time(time.time()),
            **outcome,
        )

    def _report_pruning(self, volume: LocalVolume, deleted: Sequence[Record]) -> None:
        claim = f"{volume.spec.claim_namespace}/{volume.spec.claim_name}"
        message = (
            f"The backups of {claim} have reached their size limit. "
            f"Those up to {format_time(deleted[-1].time)} were deleted."
        )
        self._events.normal(volume, "BackupsPruned", message)


async def _backups_over_limit(
    volume: LocalVolume, repositories: Repositories, *, configuration: BackupConfiguration
) -> Sequence[Record]:
    """Return the backups to delete for the size limit. None is deleted if the volume alone is too large."""
    status = volume.status.backup
    if status is None or status.size_limit != "Reached" or status.discard:
        return ()
    name = volume.metadata.name
    limit = configuration.max_size_bytes
    usage = await repositories.space.measure(name, volume.spec.claim_namespace)
    if used_bytes_of(volume) > usage.allowance(limit) or await was_limit_raised(repositories.files, limit):
        return ()
    if usage.own_bytes + MAX_FILE_BYTES <= usage.allowance(limit):
        return ()  # The limit was raised or other backups were deleted since the refusal.
    retention = await longest_retention(repositories.files, configuration.retention)
    return plan_size_pruning(await repositories.of(name).records(), retention)


def if_unchanged(volume: LocalVolume, **patch: object) -> dict[str, object]:
    """Return a merge patch that fails if the volume has changed since it was read."""
    return {"metadata": {"resourceVersion": volume.metadata.resource_version}, **patch}
