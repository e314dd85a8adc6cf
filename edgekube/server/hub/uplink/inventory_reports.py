"""Writes each node's list of its volume data to the VolumeInventory with the node's name."""

import asyncio
import re
from collections.abc import Callable
from dataclasses import dataclass, field

from msgspec.structs import replace

from edgekube.api.edge.volume_inventories import (
    MAX_ENTRIES,
    MAX_PEERS,
    HeldData,
    VolumeInventory,
    VolumeInventorySpec,
    VolumeInventoryStatus,
    is_volume_path,
    owned_by,
)
from edgekube.api.kinds.core_v1 import NODES
from edgekube.api.kinds.edgekube_v1 import LOCAL_VOLUMES, VOLUME_INVENTORIES
from edgekube.api.resource import Key
from edgekube.api.types import meta_v1
from edgekube.client.control.informer import Informers
from edgekube.client.control.reconcile import Controller
from edgekube.client.control.writer import ObjectWriter
from edgekube.client.typed import Client
from edgekube.lib.formats.decoding import MalformedData, decode_json
from edgekube.lib.rate_limit import TokenBucket
from edgekube.protocol.wire import VolumeInventoryReport
from edgekube.server.hub.node_clients import PERMANENT_ERRORS, RejectionLog
from edgekube.server.hub.sessions.registry import ReportId
from edgekube.server.hub.uplink.confirmation import MarkWritten, add_report_id

WRITE_INTERVAL_SECONDS = 10.0
WRITE_BURST = 30
_NODE_NAME = re.compile(r"[a-z0-9][a-z0-9.-]{0,252}")


def plan_inventory(
    stored: VolumeInventory, report: VolumeInventoryStatus, *, has_volume: Callable[[str], bool]
) -> VolumeInventory:
    """Return the inventory with the valid entries of a node's report.

    Only the first report after a restore or a join can add forgotten data, for which a claim waits. A node
    that is stolen later therefore cannot delay any claim. Such data stays listed if it disappears, so that
    its claim does not start empty without the owner's decision.

    Args:
        has_volume: Returns whether a LocalVolume with this name exists.
    """
    was_forgotten = {each.path: each.is_forgotten for each in stored.status.data}

    def accepted(data: HeldData) -> HeldData:
        is_forgotten = was_forgotten.get(data.path, stored.status.is_awaited) and not has_volume(data.volume)
        peers = tuple(filter(_NODE_NAME.fullmatch, data.peers[:MAX_PEERS]))
        return replace(data, peers=peers, is_forgotten=is_forgotten)

    entries = {each.path: accepted(each) for each in report.data[:MAX_ENTRIES] if is_volume_path(each.path)}
    selected = (
        path for path in stored.spec.selected if path in entries and not has_volume(entries[path].volume)
    )
    # Without the replaced store, the stored entries are as old as the snapshot.
    missing = (
        HeldData(path=each.path, is_unreadable=True, is_forgotten=True)
        for each in (() if stored.status.is_unknown else stored.status.data)
        if each.is_forgotten and each.path not in entries and not has_volume(each.volume)
    )
    return replace(
        stored,
        spec=VolumeInventorySpec(selected=tuple(selected)),
        status=VolumeInventoryStatus(data=(*entries.values(), *missing), is_truncated=report.is_truncated),
    )


@dataclass(slots=True)
class _LastReport:
    raw: bytes = b""
    report_ids: list[ReportId] = field(default_factory=list)
    writes: TokenBucket = field(default_factory=lambda: TokenBucket(1 / WRITE_INTERVAL_SECONDS, WRITE_BURST))


class InventoryReportWriter:
    """Keeps each VolumeInventory equal to its node's last report. The work queue holds node names."""

    def __init__(self, client: Client, informers: Informers, *, mark_written: MarkWritten) -> None:
        self._mark_written = mark_written
        self._nodes = informers.of(NODES)
        self._volumes = informers.of(LOCAL_VOLUMES)
        self._inventories = informers.of(VOLUME_INVENTORIES)
        self._writer = ObjectWriter(client, self._inventories)
        self._rejections = RejectionLog()
        self._reports: dict[str, _LastReport] = {}
        self.controller: Controller[str] = Controller("hub-volume-inventories", self)
        self.controller.watch(self._inventories, lambda each: [each.metadata.name])
        self.controller.watch(self._volumes, lambda volume: [each.node for each in volume.spec.placements])
        self.controller.wait_for(self._nodes)

    def enqueue(self, node: str, report_id: ReportId, body: VolumeInventoryReport) -> None:
        """Queue a node's report, which replaces its earlier one."""
        report = self._reports.setdefault(node, _LastReport())
        report.raw = body.status
        add_report_id(report.report_ids, report_id)
        self.controller.queue.add(node)

    async def reconcile(self, name: str) -> float | None:
        """Write a node's last report, and confirm the write to the node."""
        node = self._nodes.get(Key("", name))
        if node is None or (report := self._reports.get(name)) is None:
            self._reports.pop(name, None)
            return None
        report_ids = tuple(report.report_ids)
        try:
            if not await self._write(node.metadata, report):
                return WRITE_INTERVAL_SECONDS
        except (MalformedData, *PERMANENT_ERRORS) as error:
            self._rejections.add(name, error)
        if report_ids:
            self._mark_written(name, report_ids)
            del report.report_ids[: len(report_ids)]
        return None

    async def _write(self, node: meta_v1.ObjectMeta, report: _LastReport) -> bool:
        """Update the inventory if it has changed. Return False if the node has exceeded its rate limit."""
        stored = self._inventories.get(Key("", node.name))
        first = VolumeInventory(
            metadata=meta_v1.ObjectMeta(name=node.name), status=VolumeInventoryStatus(is_awaited=True)
        )
        updated = plan_inventory(
            stored or first,
            decode_json(report.raw, VolumeInventoryStatus),
            has_volume=lambda name: self._volumes.get(Key("", name)) is not None,
        )
        updated = replace(updated, metadata=replace(updated.metadata, owner_references=owned_by(node)))
        if updated == stored:
            return True
        if not report.writes.take(asyncio.get_running_loop().time()):
            return False
        await (self._writer.update(updated) if stored else self._writer.create(updated))
        return True
