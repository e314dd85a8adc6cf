"""Maintains a CSINode object for each node that reports CSI drivers.

Provisioners and attachers read the node's ID and topology keys from it.
"""

import msgspec

from edgekube.api.helpers.csi import DRIVERS_ANNOTATION, RegisteredDriver
from edgekube.api.kinds import core_v1 as core
from edgekube.api.kinds import storage_v1 as storage
from edgekube.api.resource import Key, key_of
from edgekube.api.types import meta_v1, storage_v1
from edgekube.client.control.reconcile import Controller, TerminalError
from edgekube.client.control.writer import ObjectWriter
from edgekube.lib.formats.decoding import MalformedData, decode_json
from edgekube.server.controllers.context import ControllerContext


def plan(annotation: str) -> storage_v1.CSINodeSpec:
    """Convert a node's CSI drivers annotation to a CSINode spec.

    Raises:
        TerminalError: The annotation is malformed.
    """
    try:
        drivers = decode_json(annotation.encode(), dict[str, RegisteredDriver])
    except MalformedData as error:
        raise TerminalError(f"{DRIVERS_ANNOTATION}: {error}") from error
    return storage_v1.CSINodeSpec(
        drivers=tuple(
            storage_v1.CSINodeDriver(
                name=name,
                node_id=driver.node_id,
                topology_keys=tuple(sorted(driver.topology)),
                allocatable=storage_v1.VolumeNodeResources(count=min(driver.max_volumes, 2**31 - 1))
                if driver.max_volumes > 0
                else None,
            )
            for name, driver in sorted(drivers.items())
        )
    )


class CsiNodes:
    """Creates and updates the CSINode of each node."""

    def __init__(self, context: ControllerContext) -> None:
        self.nodes = context.informers.of(core.NODES)
        self.csi_nodes = context.informers.of(storage.CSI_NODES)
        self._writer = ObjectWriter(context.client, self.csi_nodes)

    async def reconcile(self, key: Key) -> None:
        """Create or update one node's CSINode."""
        node = self.nodes.get(key)
        csi_node = self.csi_nodes.get(key)
        if node is None or DRIVERS_ANNOTATION not in node.metadata.annotations:
            return
        spec = plan(node.metadata.annotations[DRIVERS_ANNOTATION])
        if csi_node is None:
            owner = meta_v1.OwnerReference(
                api_version="v1", kind="Node", name=key.name, uid=node.metadata.uid
            )
            meta = meta_v1.ObjectMeta(name=key.name, owner_references=(owner,))
            await self._writer.create(storage_v1.CSINode(metadata=meta, spec=spec))
        elif csi_node.spec != spec:
            # Driver entries are immutable. Remove a changed entry now, and the next reconcile adds it again.
            unchanged = tuple(driver for driver in csi_node.spec.drivers if driver in spec.drivers)
            next_spec = (
                spec if unchanged == csi_node.spec.drivers else storage_v1.CSINodeSpec(drivers=unchanged)
            )
            await self._writer.update(msgspec.structs.replace(csi_node, spec=next_spec))


def build(context: ControllerContext) -> Controller[Key]:
    """Create the controller that maintains CSINode objects."""
    reconciler = CsiNodes(context)
    controller = Controller("csi-nodes", reconciler)
    controller.watch(
        reconciler.nodes,
        lambda node: [key_of(node)] if DRIVERS_ANNOTATION in node.metadata.annotations else [],
    )
    controller.watch(reconciler.csi_nodes, lambda found: [key_of(found)])
    return controller
