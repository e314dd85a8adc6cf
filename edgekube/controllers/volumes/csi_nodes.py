"""Keeps the CSINode of each node that reports CSI drivers: provisioners and attachers find its id and topology there."""

import msgspec

from edgekube.api.helpers.csi import DRIVERS_ANNOTATION, RegisteredDriver
from edgekube.api.kinds import core_v1 as core
from edgekube.api.kinds import storage_v1 as storage
from edgekube.api.resource import Key, key_of
from edgekube.api.types import meta_v1, storage_v1
from edgekube.control.reconcile import Controller, TerminalError
from edgekube.control.writer import ObjectWriter
from edgekube.controllers.context import ControllerContext
from edgekube.lib.formats.decoding import MalformedData, decode_json


def plan(annotation: str) -> storage_v1.CSINodeSpec:
    """Return the spec for what a node reports; raises TerminalError."""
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
    """Keys are nodes."""

    def __init__(self, context: ControllerContext) -> None:
        self.nodes = context.informers.of(core.NODES)
        self.csi_nodes = context.informers.of(storage.CSI_NODES)
        self._writer = ObjectWriter(context.client, self.csi_nodes)

    async def reconcile(self, key: Key) -> None:
        """Write one node's CSINode."""
        node = self.nodes.get(key)
        found = self.csi_nodes.get(key)
        if node is None or DRIVERS_ANNOTATION not in node.metadata.annotations:
            return
        spec = plan(node.metadata.annotations[DRIVERS_ANNOTATION])
        if found is None:
            owner = meta_v1.OwnerReference(
                api_version="v1", kind="Node", name=key.name, uid=node.metadata.uid
            )
            meta = meta_v1.ObjectMeta(name=key.name, owner_references=(owner,))
            await self._writer.create(storage_v1.CSINode(metadata=meta, spec=spec))
        elif found.spec != spec:
            # An entry cannot be changed: it is removed now, and added by the next round.
            kept = tuple(driver for driver in found.spec.drivers if driver in spec.drivers)
            step = spec if kept == found.spec.drivers else storage_v1.CSINodeSpec(drivers=kept)
            await self._writer.update(msgspec.structs.replace(found, spec=step))


def build(context: ControllerContext) -> Controller[Key]:
    """Return the controller."""
    logic = CsiNodes(context)
    controller = Controller("csi-nodes", logic)
    controller.watch(
        logic.nodes, lambda node: [key_of(node)] if DRIVERS_ANNOTATION in node.metadata.annotations else []
    )
    controller.watch(logic.csi_nodes, lambda found: [key_of(found)])
    return controller
