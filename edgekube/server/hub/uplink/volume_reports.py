"""Removes the finalizer of a PersistentVolume after its node has deleted the data."""

import contextlib

from edgekube.api.edge.local_volumes import primary_of
from edgekube.api.errors import NotFound
from edgekube.api.helpers.persistent_volumes import LOCAL_PATH, is_usable_on_node
from edgekube.api.kinds import core_v1 as core
from edgekube.api.kinds.edgekube_v1 import LOCAL_VOLUMES
from edgekube.api.resource import Key
from edgekube.client.control.informer import Informers
from edgekube.client.control.reconcile import Controller
from edgekube.client.control.writer import ObjectWriter, finalizer_patch
from edgekube.client.typed import Client
from edgekube.protocol.wire import VolumeDeleted
from edgekube.server.hub.sessions.registry import ReportId
from edgekube.server.hub.uplink.confirmation import MarkWritten, PendingLimit, add_report_id

RETRY_SECONDS = 1.0
MAX_PENDING_PER_NODE = 500
"""The maximum number of unwritten reports of one node.

Further reports are dropped, and the node repeats them later.
"""


class VolumeReportWriter:
    """Removes the local-path finalizer of volumes whose data has been deleted.

    Each key in the work queue is the name of a node, and the name and UID of a PersistentVolume.
    """

    def __init__(self, client: Client, informers: Informers, mark_written: MarkWritten) -> None:
        self._mark_written = mark_written
        self._volumes = informers.of(core.PERSISTENT_VOLUMES)
        self._nodes = informers.of(core.NODES)
        self._local_volumes = informers.of(LOCAL_VOLUMES)
        self._writer = ObjectWriter(client, self._volumes)
        self._pending: dict[tuple[str, str, str], list[ReportId]] = {}
        """The IDs of the unconfirmed reports."""
        self._pending_limit = PendingLimit(MAX_PENDING_PER_NODE)
        self.controller: Controller[tuple[str, str, str]] = Controller("hub-volumes", self)
        self.controller.wait_for(self._volumes)
        self.controller.wait_for(self._nodes)
        self.controller.wait_for(self._local_volumes)
        self.controller.report_errors_on(informers.errors, lambda key: self._volumes.get(Key("", key[1])))

    def enqueue(self, node: str, report_id: ReportId, body: VolumeDeleted) -> None:
        """Queue a node's report that it has deleted the data of a PersistentVolume.

        Args:
            node: The name of the node that sent the report.
            report_id: The ID of the report, which is confirmed to the node after the report is processed.
            body: The name and UID of the PersistentVolume.
        """
        key = (node, body.name, body.uid)
        if key not in self._pending and not self._pending_limit.take(node):
            return
        add_report_id(self._pending.setdefault(key, []), report_id)
        self.controller.queue.add(key)

    async def reconcile(self, key: tuple[str, str, str]) -> float | None:
        """Remove the finalizer of a PersistentVolume whose data a node has reported as deleted.

        The node then receives a confirmation of its report.
        """
        if key not in self._pending:
            return None
        node, volume_name, uid = key
        if self._is_deletion_unrecorded(Key("", volume_name)):
            return RETRY_SECONDS
        # A Conflict propagates and causes a retry. A volume that no longer exists counts as success.
        with contextlib.suppress(NotFound):
            await self._release(node, volume_name, uid)
        self._pending_limit.free(node)
        # A report that arrived during the write is identical, so it is confirmed too.
        self._mark_written(node, self._pending.pop(key))
        return None

    def _is_deletion_unrecorded(self, key: Key) -> bool:
        """Return whether a deleted volume must stay until its LocalVolume orders the copies' deletion."""
        volume = self._volumes.get(key)
        local_volume = self._local_volumes.get(key)
        return bool(
            volume and volume.metadata.deletion_timestamp and local_volume and primary_of(local_volume)
        )

    async def _release(self, name: str, volume_name: str, uid: str) -> None:
        volume = self._volumes.get(Key("", volume_name))
        node = self._nodes.get(Key("", name))
        if (
            volume is None
            or node is None
            or volume.metadata.uid != uid
            or not volume.metadata.deletion_timestamp
        ):
            return
        # A node may release only the volumes that are stored on it.
        if LOCAL_PATH in volume.metadata.finalizers and is_usable_on_node(volume, name, node.metadata.labels):
            await self._writer.patch(Key("", volume_name), finalizer_patch(volume, LOCAL_PATH, present=False))
