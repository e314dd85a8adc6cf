"""Maintains the pod network's nftables tables for masquerading, source checks and VXLAN filtering.

All calls block.
"""

from edgekube.host.network.config import NodeNetworkConfig
from edgekube.host.network.nftables import pod_masquerade, tunnel_filter, uplink_counter
from edgekube.host.network.nftables.families import IPV4_FAMILY, IPV6_FAMILY


class PodRules:
    """Writes the pod network's nftables tables and restores them if another program flushes them."""

    def __init__(self) -> None:
        self._vxlan_nodes: frozenset[str] = frozenset()

    def ensure(self, config: NodeNetworkConfig, *, afresh: bool, loopback: bool) -> None:
        """Write each nftables table of the pod network that is missing or incomplete.

        Args:
            afresh: Whether to rewrite the masquerading tables even if they are complete.
            loopback: Whether the node can reach hostPorts at 127.0.0.0/8.
        """
        write = pod_masquerade.program if afresh else pod_masquerade.ensure
        if config.pod_cidr:
            write(config.pod_cidr, config.cluster_cidr, config.service_cidr, loopback=loopback)
        if config.pod_cidr6:
            write(config.pod_cidr6, config.cluster_cidr6, config.service_cidr6)
        self.filter_vxlan(self._vxlan_nodes)

    def filter_vxlan(self, nodes: frozenset[str]) -> None:
        """Accept VXLAN packets only from these node addresses. An empty set removes the filter."""
        (tunnel_filter.ensure if nodes == self._vxlan_nodes else tunnel_filter.program)(nodes)
        self._vxlan_nodes = nodes

    def clear(self, config: NodeNetworkConfig) -> None:
        """Remove the nftables tables for masquerading, VXLAN filtering and counting uplink traffic."""
        self.filter_vxlan(frozenset())
        uplink_counter.clear()
        pod_masquerade.clear(IPV4_FAMILY)
        if config.pod_cidr6:
            pod_masquerade.clear(IPV6_FAMILY)
