"""Keeps Nodes in sync with their cloud instances.

The controller copies instance metadata to labels, taints nodes whose instance is shut down, and deletes nodes
whose instance no longer exists. If a vendor's cloud controller runs, its instances are left to it.
"""

from edgekube.api.helpers.external_cloud import EXCLUDE_LABEL, is_instance, is_uninitialized, plan_exclusion
from edgekube.api.kinds import core_v1 as core
from edgekube.api.resource import Key, key_of
from edgekube.api.types import core_v1
from edgekube.client.control.reconcile import Controller
from edgekube.client.control.writer import ObjectWriter, guarded_patch, metadata_patch
from edgekube.server.cloud.base import CloudError, CloudProvider, InstanceMetadata, InstanceProvider
from edgekube.server.controllers.cloud.config import CloudConfig
from edgekube.server.controllers.cloud.load_balancers import IdleReconciler
from edgekube.server.controllers.cloud.plan import cloud_node
from edgekube.server.controllers.context import ControllerContext
from edgekube.server.controllers.nodes.health import is_node_ready

LABELS = {
    "zone": "topology.kubernetes.io/zone",
    "region": "topology.kubernetes.io/region",
    "type": "node.kubernetes.io/instance-type",
}
SHUTDOWN_TAINT = core_v1.Taint(key="node.cloudprovider.kubernetes.io/shutdown", effect="NoSchedule")
SYNC_PERIOD_SECONDS = 60.0


def labels_to_update(node: core_v1.Node, instance: InstanceMetadata) -> dict[str, str]:
    """Return the labels that must change for a node to match its cloud instance.

    A label is skipped if the instance has no value for it.
    """
    desired = {label: getattr(instance, name) for name, label in LABELS.items() if getattr(instance, name)}
    return {label: value for label, value in desired.items() if node.metadata.labels.get(label) != value}


def taints_with_shutdown(node: core_v1.Node, instance: InstanceMetadata) -> tuple[core_v1.Taint, ...]:
    """Return a node's taints, with the shutdown taint only if it is not ready and its instance is off."""
    others = tuple(taint for taint in node.spec.taints if taint.key != SHUTDOWN_TAINT.key)
    if instance.shut_down and not is_node_ready(node):
        return node.spec.taints if len(others) < len(node.spec.taints) else (*others, SHUTDOWN_TAINT)
    return others


class CloudNodeReconciler:
    """Updates nodes from the provider's instance metadata, once a minute."""

    def __init__(self, context: ControllerContext, cloud: CloudProvider, instances: InstanceProvider) -> None:
        self.nodes = context.informers.of(core.NODES)
        self.config = CloudConfig(context, cloud)
        self._instances = instances
        self._external_cloud = context.options.external_cloud
        self._writer = ObjectWriter(context.client, self.nodes)
        self._events = context.events.recorder("cloud-node-lifecycle-controller")

    async def reconcile(self, key: Key) -> float | None:
        """Update a node's labels and shutdown taint from its cloud instance.

        The Node is deleted if it is not ready and its cloud instance no longer exists.
        """
        self.config.apply()
        node = self.nodes.get(key)
        if node is None:
            return None
        if self._external_cloud and (is_instance(node.spec.provider_id) or is_uninitialized(node)):
            return None
        node = await self._sync_exclusion(node)
        try:
            instance = await self._instances.instance(cloud_node(node))
        except CloudError as error:
            self._events.warning(node, "FailedToLookUpInstance", str(error))
            return SYNC_PERIOD_SECONDS
        if instance is None:
            if not is_node_ready(node):
                self._events.normal(
                    node,
                    "DeletingNode",
                    f"Deleting node {key.name} because it does not exist in the cloud provider",
                )
                await self._writer.delete(node)
            return SYNC_PERIOD_SECONDS
        if labels := labels_to_update(node, instance):
            node = await self._writer.patch(key, metadata_patch(node.metadata.uid, labels=labels))
        if instance.provider_id:
            node = await self._sync_provider_id_and_addresses(node, instance)
        desired = taints_with_shutdown(node, instance)
        if desired != node.spec.taints:
            taints = [{"key": taint.key, "effect": taint.effect, "value": taint.value} for taint in desired]
            await self._writer.patch(key, guarded_patch(node) | {"spec": {"taints": taints or None}})
        return SYNC_PERIOD_SECONDS

    async def _sync_exclusion(self, node: core_v1.Node) -> core_v1.Node:
        """Add or remove a board's exclusion from cloud load balancers after the setting `cloud` has changed.

        Admission adds the label during every write, but the Node of an offline board is not written.
        """
        current = node.metadata.labels.get(EXCLUDE_LABEL)
        desired = plan_exclusion(current, is_outside_cloud=self._external_cloud)
        if desired == current:
            return node
        return await self._writer.patch(key_of(node), guarded_patch(node, labels={EXCLUDE_LABEL: desired}))

    async def _sync_provider_id_and_addresses(
        self, node: core_v1.Node, instance: InstanceMetadata
    ) -> core_v1.Node:
        """Write a cloud instance's provider ID and external IP addresses to its Node."""
        if not node.spec.provider_id:
            node = await self._writer.patch(
                key_of(node),
                {**metadata_patch(node.metadata.uid), "spec": {"providerID": instance.provider_id}},
            )
        if (
            tuple(entry.address for entry in node.status.addresses if entry.type == "ExternalIP")
            == instance.external_addresses
        ):
            return node
        addresses = [
            {"type": entry.type, "address": entry.address}
            for entry in node.status.addresses
            if entry.type != "ExternalIP"
        ]
        addresses += [{"type": "ExternalIP", "address": entry} for entry in instance.external_addresses]
        return await self._writer.patch(
            key_of(node), guarded_patch(node) | {"status": {"addresses": addresses}}, subresource="status"
        )


def build(context: ControllerContext) -> Controller[Key]:
    """Create the cloud node controller. It does nothing if the provider has no instance metadata."""
    cloud = context.options.cloud
    if cloud is None or cloud.instances is None:
        return Controller("cloud-node", IdleReconciler())
    reconciler = CloudNodeReconciler(context, cloud, cloud.instances)
    controller = Controller("cloud-node", reconciler)
    controller.watch(reconciler.nodes, lambda node: [key_of(node)])
    controller.watch(reconciler.config.maps, lambda _: [key_of(node) for node in reconciler.nodes])
    return controller
