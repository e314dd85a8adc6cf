"""Which endpoints this node reaches, and which of them are at its own site; pure."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from ipaddress import IPv4Network, IPv6Network, ip_address

HOST_ADDRESS = (
    "their addresses are private to another site; the tunnel leads to pods without hostNetwork only"
)


@dataclass(frozen=True, slots=True)
class Reachability:
    """The state of the ways to other nodes, by name; the default has all of them near."""

    distant: frozenset[str] = frozenset()
    """At other sites: behind the tunnel."""
    problems: Mapping[str, str] = field(default_factory=dict)
    """Why the tunnel does not lead to some of those."""
    silent: frozenset[str] = frozenset()
    """Neighbours that do not answer; their endpoints are used only where there are no others."""
    cluster_cidrs: tuple[IPv4Network | IPv6Network, ...] = ()

    def problem_of(self, node: str, address: str) -> str:
        """Return why an endpoint on that node cannot be reached; "" if it can."""
        if node not in self.distant:
            return ""
        parsed = ip_address(address)
        if any(parsed in cidr for cidr in self.cluster_cidrs):
            return self.problems.get(node, "")
        return "" if parsed.is_global else HOST_ADDRESS


ALL_NEAR = Reachability()
