"""The nftables tables of the pod network: masquerading, source checks, the VXLAN filter. All calls block."""

from edgekube.network.config import NodeNetworkConfig
from edgekube.network.nftables import pod_masquerade, tunnel_filter, uplink_counter
from edgekube.network.nftables.families import IPV4_FAMILY, IPV6_FAMILY


class PodRules:
    """Writes the tables, and restores them after another program flushed them."""

    def __init__(self) -> None:
        self._vxlan_nodes: frozenset[str] = frozenset()

    def ensure(self, config: NodeNetworkConfig, *, afresh: bool, loopback: bool) -> None:
        """Write the tables that are not whole, or all `afresh`; `loopback`: pods are reached from 127.0.0.0/8."""
        write = pod_masquerade.program if afresh else pod_masquerade.ensure
        if config.pod_cidr:
            write(config.pod_cidr, config.cluster_cidr, config.service_cidr, loopback=loopback)
        if config.pod_cidr6:
            write(config.pod_cidr6, config.cluster_cidr6, config.service_cidr6)
        self.filter_vxlan(self._vxlan_nodes)

    def filter_vxlan(self, nodes: frozenset[str]) -> None:
        """Let only these addresses send by VXLAN; no filter without any."""
        (tunnel_filter.ensure if nodes == self._vxlan_nodes else tunnel_filter.program)(nodes)
        self._vxlan_nodes = nodes

    def clear(self, config: NodeNetworkConfig) -> None:
        """Remove the tables."""
        self.filter_vxlan(frozenset())
        uplink_counter.clear()
        pod_masquerade.clear(IPV4_FAMILY)
        if config.pod_cidr6:
            pod_masquerade.clear(IPV6_FAMILY)
