"""Configuration of the node's pod network: CIDRs, MTU, routing mode."""

from dataclasses import dataclass, field

from edgekube.host.network.peer_routes import RoutingMode, gateway_of

GATEWAY_INTERFACE = "ek0"
"""The interface that holds the node's addresses in the pod network."""
_NUMBERING_CIDR = "0.0.0.0/16"
"""The CIDR from which pods get a unique number in a cluster without IPv4."""


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeNetworkConfig:
    """The CIDRs, MTU and routing mode of a node's pod network.

    The CIDRs of an IP family that the cluster does not use are empty strings.
    """

    pod_cidr: str
    """This node's IPv4 pod CIDR. Its first host address is the gateway of the pods."""
    cluster_cidr: str
    """The CIDR that contains the pod CIDRs of all nodes. Traffic to it is not masqueraded."""
    service_cidr: str
    """The CIDR from which ClusterIPs are allocated."""
    addresses: tuple[str, ...] = field(default=())
    """Additional addresses of this node that pods can reach, such as the cluster DNS address."""
    mtu: int = 0
    """The MTU of pod interfaces, in bytes. Zero selects the smallest MTU of the routes to other nodes."""
    mode: RoutingMode = RoutingMode.AUTO
    """The method by which traffic is routed to pods on other nodes."""

    pod_cidr6: str = ""
    """This node's IPv6 pod CIDR. Its prefix length is at most 96."""
    cluster_cidr6: str = ""
    """The CIDR that contains the IPv6 pod CIDRs of all nodes. Its prefix length is a multiple of 8."""
    service_cidr6: str = ""
    ipv6_first: bool = False
    """Whether the IPv6 address is the primary address of a dual-stack pod."""

    @property
    def allocation_cidr(self) -> str:
        """The IPv4 CIDR from which pod addresses are allocated.

        In an IPv6-only cluster, this is an internal CIDR that only gives each pod a unique number.
        """
        return self.pod_cidr or _NUMBERING_CIDR

    @property
    def cidrs(self) -> tuple[str, ...]:
        """The CIDRs of the cluster's pods and Services, in all IP families that the cluster uses."""
        cidrs = (self.cluster_cidr, self.service_cidr, self.cluster_cidr6, self.service_cidr6)
        return tuple(filter(None, cidrs))

    @property
    def gateways(self) -> tuple[str, ...]:
        """The node's own addresses in its pod CIDRs, with the IPv4 address first."""
        return tuple(gateway_of(cidr) for cidr in (self.pod_cidr, self.pod_cidr6) if cidr)
