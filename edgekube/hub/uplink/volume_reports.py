"""Removes the finalizer of volumes whose data a node has deleted."""

import contextlib
from collections.abc import Sequence
from dataclasses import dataclass, field

from edgekube.api.errors import NotFound
from edgekube.api.helpers.persistent_volumes import LOCAL_PATH, is_usable_on_node
from edgekube.api.kinds import core_v1 as core
from edgekube.api.resource import Key
from edgekube.client.typed import Client
from edgekube.control.informer import Informers
from edgekube.control.reconcile import Controller
from edgekube.control.writer import ObjectWriter, metadata_patch
from edgekube.hub.uplink.acknowledgment import MarkWritten, PendingLimit
from edgekube.transport.wire import VolumeDeleted

MAX_PENDING_PER_NODE = 500
"""Unwritten reports of one node; more wait for the node to repeat them."""


@dataclass(slots=True)
class _PendingReport:
    node: str
    seqs: list[int] = field(default_factory=list)


class VolumeReportWriter:
    """Removes the node's finalizer; keys are names and uids of volumes."""

    def __init__(self, client: Client, informers: Informers, mark_written: MarkWritten) -> None:
        self._mark_written = mark_written
        self._volumes = informers.of(core.PERSISTENT_VOLUMES)
        self._nodes = informers.of(core.NODES)
        self._writer = ObjectWriter(client, self._volumes)
        self._pending: dict[tuple[str, str], _PendingReport] = {}
        self._places = PendingLimit(MAX_PENDING_PER_NODE)
        self.controller: Controller[tuple[str, str]] = Controller("hub-volumes", self)
        self.controller.wait_for(self._volumes)

    def enqueue(self, node: str, seq: int, body: VolumeDeleted) -> None:
        """Queue a report."""
        key = (body.name, body.uid)
        waiting = self._pending.get(key)
        if waiting is None:
            if not self._places.take(node):
                return
            waiting = self._pending[key] = _PendingReport(node)
        waiting.seqs.append(seq)
        self.controller.queue.add(key)

    async def reconcile(self, key: tuple[str, str]) -> float | None:
        """Write one report."""
        waiting = self._pending.get(key)
        if waiting is None:
            return None
        seqs: Sequence[int] = tuple(waiting.seqs)
        # A Conflict tries again; gone already is as good as done.
        with contextlib.suppress(NotFound):
            await self._release(waiting.node, *key)
        if self._pending.pop(key, None) is not None:
            self._places.free(waiting.node)
        self._mark_written(waiting.node, seqs)
        return None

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
        # A node speaks for what is on it only.
        if LOCAL_PATH in volume.metadata.finalizers and is_usable_on_node(volume, name, node.metadata.labels):
            rest = [finalizer for finalizer in volume.metadata.finalizers if finalizer != LOCAL_PATH]
            version = volume.metadata.resource_version
            await self._writer.patch(
                Key("", volume_name), metadata_patch(uid, finalizers=rest, resourceVersion=version)
            )
