"""Writes each node's report about its data of a volume to the status of the LocalVolume.

Nodes have no permission to write LocalVolumes, because RBAC cannot limit a node to one entry of a list. The
hub writes with its own permissions, and `plan_status` enforces that limit.
"""

import contextlib
import math
from dataclasses import dataclass, field

from msgspec.structs import replace

from edgekube.api.edge.copy_evidence import CopyAges, no_confirmations
from edgekube.api.edge.local_volumes import (
    MAX_EPOCH,
    LocalVolume,
    StandbyCopy,
    VolumeNodeStatus,
    placement_of,
)
from edgekube.api.errors import NotFound
from edgekube.api.kinds.edgekube_v1 import LOCAL_VOLUMES
from edgekube.api.resource import Key
from edgekube.client.control.informer import Informers
from edgekube.client.control.reconcile import Controller
from edgekube.client.control.writer import ObjectWriter
from edgekube.client.typed import Client
from edgekube.lib.clock import Clock, format_time, parse_time
from edgekube.lib.formats.decoding import MalformedData, decode_json
from edgekube.protocol.wire import LocalVolumeReport
from edgekube.server.hub.node_clients import PERMANENT_ERRORS, RejectionLog
from edgekube.server.hub.sessions.registry import ReportId
from edgekube.server.hub.uplink.confirmation import MarkWritten, PendingLimit, add_report_id

MAX_PENDING_PER_NODE = 500
"""The maximum number of volumes with unwritten reports of one node. The node repeats further reports."""
MAX_REPORT_BYTES = 32 << 10
MAX_USED_BYTES = 1 << 60
MAX_PROMISE_LENGTH = 64
CLOCK_TOLERANCE_SECONDS = 10.0
"""A smaller difference between the clocks is ignored, because it may be the delay of the message."""


def plan_status(
    volume: LocalVolume,
    node: str,
    *,
    report: LocalVolumeReport,
    now: float,
    copy_ages: CopyAges = no_confirmations,
) -> LocalVolume:
    """Return the volume with a node's report in its status, or unchanged if the report does not apply.

    Args:
        node: The node that sent the report.
        now: The server's time when the report arrived, in Unix seconds.

    Raises:
        MalformedData: The report is invalid.
    """
    placement = placement_of(volume, node)
    if placement is None or (report.uid, report.role) != (volume.metadata.uid, placement.role):
        return volume
    entry = replace(decode_json(report.status, VolumeNodeStatus), node=node)
    if not (
        volume.spec.epoch <= entry.epoch <= max(MAX_EPOCH, volume.spec.epoch)
        and len(entry.promise) <= MAX_PROMISE_LENGTH
        and all(
            0 <= size <= MAX_USED_BYTES
            for size in (entry.used_bytes or 0, entry.set_aside_bytes, entry.disk_bytes)
        )
        and math.isfinite(report.sent_at)
    ):
        return volume
    entries = {each.node: each for each in volume.status.nodes}
    if placement.role == "Primary":
        ages = copy_ages(volume)
        copies = tuple(
            _in_server_time(each, sent_at=report.sent_at, now=now, age=ages.get(each.node, 0.0))
            for each in entry.standbys
        )
        entries[node] = _merged(volume, replace(entry, standbys=copies), earlier=entries.get(node))
    else:
        entries[node] = replace(entry, standbys=(), backup=None)
    return replace(volume, status=replace(volume.status, nodes=tuple(entries.values())))


def _merged(
    volume: LocalVolume, entry: VolumeNodeStatus, *, earlier: VolumeNodeStatus | None
) -> VolumeNodeStatus:
    """Keep the size and the copies that a primary omits. They matter most after it has lost its disk."""
    if earlier is None or earlier.epoch != entry.epoch:
        earlier = entry
    copies = {each.node: replace(each, is_current=False) for each in earlier.standbys}
    complete = {each.node for each in volume.status.nodes if each.state == "Ready"}
    # A restarted agent does not know the time of a copy that it cannot update.
    times = {node: each.time for node, each in copies.items() if node in complete}
    copies |= {
        each.node: replace(each, time=each.time or times.get(each.node, "")) for each in entry.standbys
    }
    standbys = {each.node for each in volume.spec.placements if each.role == "Standby"}
    return replace(
        entry,
        standbys=tuple(each for each in copies.values() if each.node in standbys),
        used_bytes=earlier.used_bytes if entry.used_bytes is None else entry.used_bytes,
    )


def _in_server_time(copy: StandbyCopy, *, sent_at: float, now: float, age: float) -> StandbyCopy:
    """Convert the time of a copy. Its confirmed `age` applies if the node's clock was set back since."""
    seconds = parse_time(copy.time)
    offset = now - sent_at if abs(now - sent_at) > CLOCK_TOLERANCE_SECONDS else 0.0
    latest = now - age if seconds + offset > now - age + CLOCK_TOLERANCE_SECONDS else now
    return replace(copy, time=format_time(max(1.0, min(seconds + offset, latest))) if seconds else "")


@dataclass(slots=True)
class _PendingReport:
    body: LocalVolumeReport
    received_at: float
    report_ids: list[ReportId] = field(default_factory=list)


class LocalVolumeReportWriter:
    """Updates `status.nodes` of LocalVolumes. Each key in the work queue names a node and a volume."""

    def __init__(
        self,
        client: Client,
        informers: Informers,
        *,
        mark_written: MarkWritten,
        clock: Clock,
        copy_ages: CopyAges = no_confirmations,
    ) -> None:
        self._copy_ages = copy_ages
        self._mark_written = mark_written
        self._clock = clock
        self._volumes = informers.of(LOCAL_VOLUMES)
        self._writer = ObjectWriter(client, self._volumes)
        self._rejections = RejectionLog()
        self._pending: dict[tuple[str, str], _PendingReport] = {}
        self._pending_limit = PendingLimit(MAX_PENDING_PER_NODE)
        self.controller: Controller[tuple[str, str]] = Controller("hub-local-volumes", self)
        self.controller.wait_for(self._volumes)

    def enqueue(self, node: str, report_id: ReportId, body: LocalVolumeReport) -> None:
        """Queue a node's report, which replaces its earlier report about the same volume."""
        key = (node, body.name)
        if sum(map(len, (body.name, body.uid, body.role, body.status))) > MAX_REPORT_BYTES:
            self._mark_written(node, [report_id])
            return
        earlier = self._pending.get(key)
        if earlier is None and not self._pending_limit.take(node):
            return
        self._pending[key] = _PendingReport(body, self._clock(), earlier.report_ids if earlier else [])
        add_report_id(self._pending[key].report_ids, report_id)
        self.controller.queue.add(key)

    async def reconcile(self, key: tuple[str, str]) -> float | None:
        """Write a node's newest report about one volume, and confirm the write to the node."""
        pending = self._pending.get(key)
        if pending is None:
            return None
        node, name = key
        try:
            with contextlib.suppress(NotFound, MalformedData):
                if (volume := self._volumes.get(Key("", name))) is not None:
                    updated = plan_status(
                        volume, node, report=pending.body, now=pending.received_at, copy_ages=self._copy_ages
                    )
                    if updated != volume:
                        await self._writer.update(updated, subresource="status")
        except PERMANENT_ERRORS as error:
            self._rejections.add(node, error)
        # A report that arrived during the write has queued the key again.
        if self._pending[key] is pending:
            self._pending_limit.free(node)
            self._mark_written(node, self._pending.pop(key).report_ids)
        return None
