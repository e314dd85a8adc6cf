"""Assigns pod CIDRs to each node, like Kubernetes' pkg/controller/nodeipam."""

from collections.abc import Iterable
from functools import lru_cache
from ipaddress import IPv4Network, IPv6Network, ip_network

from edgekube.api.kinds import core_v1 as core
from edgekube.api.resource import Key, key_of
from edgekube.api.types import core_v1
from edgekube.client.control.reconcile import Controller
from edgekube.client.control.writer import ObjectWriter, guarded_patch
from edgekube.server.controllers.context import ControllerContext

Network = IPv4Network | IPv6Network


def allocate_cidr(cluster: Network, prefix: int, used: Iterable[str]) -> str | None:
    """Return the first free subnet of the cluster CIDR, or None if there is none left.

    Args:
        cluster: The cluster's pod CIDR for one IP version.
        prefix: The prefix length of the subnet to allocate.
        used: The CIDRs that are already allocated. Those of the other IP version are ignored.
    """
    first = int(cluster.network_address)
    step = 1 << (cluster.max_prefixlen - prefix)
    version = cluster.version
    for family, start, end in sorted(map(_span, used)):
        if family == version and start < first + step and end >= first:
            first = (end // step + 1) * step
    return str(type(cluster)((first, prefix))) if first + step - 1 <= int(cluster.broadcast_address) else None


@lru_cache(maxsize=1 << 15)
def _span(cidr: str) -> tuple[int, int, int]:
    """Return a CIDR's IP version, and its first and last address as integers."""
    network = ip_network(cidr)
    return network.version, int(network.network_address), int(network.broadcast_address)


def pod_cidrs(node: core_v1.Node) -> Iterable[str]:
    """Return the pod CIDRs of a node."""
    return node.spec.pod_cidrs or ((node.spec.pod_cidr,) if node.spec.pod_cidr else ())


class NodeIpamReconciler:
    """Assigns pod CIDRs to nodes. It runs with one worker so that two nodes never get the same CIDR."""

    def __init__(self, context: ControllerContext) -> None:
        self.nodes = context.informers.of(core.NODES)
        self._writer = ObjectWriter(context.client, self.nodes)
        self._events = context.events.recorder("cidrAllocator")
        options = context.options
        self._pools = [
            (
                network,
                options.node_cidr_mask_size if network.version == 4 else options.node_cidr_mask_size_ipv6,
            )
            for network in map(ip_network, options.cluster_cidr.split(","))
        ]

    async def reconcile(self, key: Key) -> float | None:
        """Assign pod CIDRs to one node if it has none yet."""
        node = self.nodes.get(key)
        if node is None or node.spec.pod_cidr or node.metadata.deletion_timestamp:
            return None
        self.nodes.require_complete()  # A quarantined Node may have any CIDR.
        used = [text for other in self.nodes for text in pod_cidrs(other)]
        found = [allocate_cidr(cluster, prefix, used) for cluster, prefix in self._pools]
        chosen = [cidr for cidr in found if cidr is not None]
        if len(chosen) < len(found):
            self._events.normal(node, "CIDRNotAvailable", f"Node {key.name} status is now: CIDRNotAvailable")
            return 30.0
        patch = guarded_patch(node) | {"spec": {"podCIDR": chosen[0], "podCIDRs": chosen}}
        await self._writer.patch(key_of(node), patch)
        return None


def build(context: ControllerContext) -> Controller[Key]:
    """Create the controller that assigns pod CIDRs to nodes."""
    reconciler = NodeIpamReconciler(context)
    controller = Controller("node-ipam", reconciler)
    controller.watch(reconciler.nodes, lambda node: () if node.spec.pod_cidr else [key_of(node)])
    return controller
