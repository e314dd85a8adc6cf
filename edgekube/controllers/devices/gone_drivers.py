"""Deletes the ResourceSlices of DRA drivers that have left a node, as the kubelet does for its own node."""

from edgekube.api.edge.devices import DRIVER, GONE_DRIVERS_ANNOTATION
from edgekube.api.kinds.core_v1 import NODES
from edgekube.api.kinds.resource_v1 import RESOURCE_SLICES
from edgekube.api.resource import Key, key_of
from edgekube.control.index import Index, node_of
from edgekube.control.reconcile import Controller
from edgekube.control.writer import ObjectWriter
from edgekube.controllers.context import ControllerContext


class GoneDriverReconciler:
    """Keys are Nodes."""

    def __init__(self, context: ControllerContext) -> None:
        self.nodes = context.informers.of(NODES)
        self.slices = context.informers.of(RESOURCE_SLICES)
        self._by_node = Index(self.slices, node_of)
        self._writer = ObjectWriter(context.client, self.slices)

    async def reconcile(self, key: Key) -> float | None:
        """Delete the node's slices of the drivers that its annotation names."""
        node = self.nodes.get(key)
        gone = node.metadata.annotations.get(GONE_DRIVERS_ANNOTATION, "").split(",") if node else []
        for each in self._by_node.of(key.name):
            if each.spec.driver != DRIVER and each.spec.driver in gone:
                await self._writer.delete(each)
        return None


def build(context: ControllerContext) -> Controller[Key]:
    """Return the controller."""
    logic = GoneDriverReconciler(context)
    controller = Controller("gone-dra-drivers", logic)
    controller.watch(
        logic.nodes,
        lambda node: [key_of(node)] if node.metadata.annotations.get(GONE_DRIVERS_ANNOTATION) else [],
    )
    # A driver that comes back publishes its slices before the node has noticed it.
    controller.wait_for(logic.slices)
    return controller
