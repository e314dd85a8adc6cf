"""Deletes the ResourceSlices of DRA drivers that no longer run on a node.

In Kubernetes, the kubelet does this for its own node.
"""

from edgekube.api.edge.devices import DRIVER, GONE_DRIVERS_ANNOTATION
from edgekube.api.kinds.core_v1 import NODES
from edgekube.api.kinds.resource_v1 import RESOURCE_SLICES
from edgekube.api.resource import Key, key_of
from edgekube.client.control.index import Index, node_of
from edgekube.client.control.reconcile import Controller
from edgekube.client.control.writer import ObjectWriter
from edgekube.server.controllers.context import ControllerContext


class GoneDriverReconciler:
    """Deletes a DRA driver's ResourceSlices when their node reports that the driver was removed."""

    def __init__(self, context: ControllerContext) -> None:
        self.nodes = context.informers.of(NODES)
        self.slices = context.informers.of(RESOURCE_SLICES)
        self._by_node = Index(self.slices, node_of)
        self._writer = ObjectWriter(context.client, self.slices)

    async def reconcile(self, key: Key) -> float | None:
        """Delete a node's ResourceSlices for the DRA drivers that were removed from it.

        The Node lists these drivers in the annotation `GONE_DRIVERS_ANNOTATION`.
        """
        node = self.nodes.get(key)
        removed_drivers = (
            node.metadata.annotations.get(GONE_DRIVERS_ANNOTATION, "").split(",") if node else []
        )
        for resource_slice in self._by_node.of(key.name):
            if resource_slice.spec.driver != DRIVER and resource_slice.spec.driver in removed_drivers:
                await self._writer.delete(resource_slice)
        return None


def build(context: ControllerContext) -> Controller[Key]:
    """Create the controller that deletes the ResourceSlices of removed DRA drivers."""
    reconciler = GoneDriverReconciler(context)
    controller = Controller("gone-dra-drivers", reconciler)
    controller.watch(
        reconciler.nodes,
        lambda node: [key_of(node)] if node.metadata.annotations.get(GONE_DRIVERS_ANNOTATION) else [],
    )
    # Slice changes must not trigger a reconcile. A restarted driver publishes its slices before the node has
    # detected it again.
    controller.wait_for(reconciler.slices)
    return controller
