"""Decide which Service endpoints this node can reach, and which need no WireGuard tunnel.

The functions in this module do no I/O.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field
from ipaddress import IPv4Network, IPv6Network, ip_address

HOST_ADDRESS = (
    "their addresses are private to another site, and the tunnel between sites only reaches "
    "pods without hostNetwork"
)


@dataclass(frozen=True, slots=True)
class Reachability:
    """Describes whether this node reaches each other node directly, by WireGuard, or not at all.

    By default, all nodes are reached directly.
    """

    remote: frozenset[str] = frozenset()
    """The names of the nodes at other sites, which are reached through the tunnel."""
    problems: Mapping[str, str] = field(default_factory=dict)
    """The reason why the tunnel does not reach a remote node, by node name."""
    unresponsive: frozenset[str] = frozenset()
    """The names of nodes at this site that do not respond.

    Their endpoints are used only if there are no others.
    """
    cluster_cidrs: tuple[IPv4Network | IPv6Network, ...] = ()

    def problem_of(self, node: str, address: str) -> str:
        """Return why an endpoint on `node` is unreachable, or "" if it is reachable."""
        if node not in self.remote:
            return ""
        parsed = ip_address(address)
        if any(parsed in cidr for cidr in self.cluster_cidrs):
            return self.problems.get(node, "")
        return "" if parsed.is_global else HOST_ADDRESS


ALL_REACHABLE = Reachability()
