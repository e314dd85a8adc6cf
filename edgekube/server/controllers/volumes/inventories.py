"""Looks up which data the nodes hold, and which nodes have not reported since the server was restored."""

from collections.abc import Sequence
from dataclasses import dataclass

from edgekube.api.edge.volume_inventories import Holding, VolumeInventory, holdings
from edgekube.api.kinds.core_v1 import NODES
from edgekube.api.kinds.edgekube_v1 import LOCAL_VOLUMES, VOLUME_INVENTORIES
from edgekube.api.resource import Key
from edgekube.client.control.index import Index
from edgekube.server.controllers.context import ControllerContext
from edgekube.server.controllers.nodes.health import is_node_ready
from edgekube.server.controllers.pod_gc import is_out_of_service

OFFLINE_WAIT_SECONDS = 60.0
"""The time that every node gets to report after the start of a restored server."""
ONLINE_WAIT_SECONDS = 300.0
"""The same time for a node that is Ready. A large fleet cannot reconnect at once."""


@dataclass(frozen=True, slots=True, kw_only=True)
class DiskReports:
    """The nodes' reports about one volume and its claim. Each list has the newest data first."""

    held: Sequence[Holding] = ()
    """The data of the volume."""
    forgotten: Sequence[Holding] = ()
    """The data of volumes that the restore has lost, and whose claim had the same name."""
    selected: Holding | None = None
    """The data without a volume that the owner has selected for the claim."""
    awaited: frozenset[str] = frozenset()
    """The nodes that have not reported since the restore."""
    unknown: frozenset[str] = frozenset()
    """The existing, awaited nodes for which the server has lost all records since the snapshot."""
    truncated: frozenset[str] = frozenset()
    """The nodes that hold more data than they can report."""
    is_collecting: bool = False
    """Whether an awaited node may still be reconnecting."""


def _subjects(inventory: VolumeInventory) -> set[Key]:
    return {key for each in inventory.status.data for key in (each.claim, Key("", each.volume))}


class Inventories:
    """Reads `DiskReports` from the caches. The controller must wait for `informer`."""

    def __init__(self, context: ControllerContext) -> None:
        self.informer = context.informers.of(VOLUME_INVENTORIES)
        self._nodes = context.informers.of(NODES)
        self._volumes = context.informers.of(LOCAL_VOLUMES)
        self._by_subject = context.informers.index(VOLUME_INVENTORIES, _subjects)
        self._by_awaited = Index(self.informer, lambda each: [each.status.is_awaited])
        self._by_truncated = Index(self.informer, lambda each: [each.status.is_truncated])
        self._tick = context.tick
        self._started_at = context.tick()

    def about(self, volume: str, claim: Key) -> DiskReports:
        """Return the reports about a volume and its claim."""
        of_claim = self._by_subject.of(claim)
        selected = {(each.metadata.name, path) for each in of_claim for path in each.spec.selected}
        unknown = [
            each
            for each in holdings(of_claim)
            if each.data.claim == claim and self._volumes.get(Key("", each.data.volume)) is None
        ]
        awaited = {each.metadata.name for each in self._by_awaited.of(value=True)}
        awaited.update(key.name for key in self.informer.quarantined)
        return DiskReports(
            held=[
                each for each in holdings(self._by_subject.of(Key("", volume))) if each.data.volume == volume
            ],
            forgotten=[each for each in unknown if each.data.is_forgotten],
            selected=next((each for each in unknown if (each.node, each.data.path) in selected), None),
            awaited=frozenset(awaited),
            unknown=frozenset(filter(self._is_unknown, awaited)),
            truncated=frozenset(each.metadata.name for each in self._by_truncated.of(value=True)),
            is_collecting=any(map(self._may_be_reconnecting, awaited)),
        )

    def _is_unknown(self, name: str) -> bool:
        node = self._nodes.get(Key("", name))
        inventory = self.informer.get(Key("", name))
        return bool(inventory and inventory.status.is_unknown and node)

    def _may_be_reconnecting(self, name: str) -> bool:
        node = self._nodes.get(Key("", name))
        if node is None or is_out_of_service(node):
            return False
        limit = ONLINE_WAIT_SECONDS if is_node_ready(node) else OFFLINE_WAIT_SECONDS
        return self._tick() - self._started_at < limit
