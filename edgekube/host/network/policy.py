"""The interface for enforcing NetworkPolicies on the pods of this node.

The types here contain only addresses and ports, because `agent.network.policies.plan` has already resolved
the selectors. A pod that is not listed in `DesiredPolicies.isolated` has no restrictions.

Some traffic is always allowed: traffic between the node and its pods, traffic from a pod to itself, and
replies on allowed connections. Egress rules do apply to cluster DNS and to Services, even if the node itself
serves them.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import Enum
from typing import NamedTuple, Protocol

from edgekube.host.network.base import Transport

LAST_PORT = 65535


class Direction(Enum):
    """The direction of traffic from the pod's point of view."""

    INGRESS = "ingress"
    EGRESS = "egress"


class PortRange(NamedTuple):
    """A range of ports in a NetworkPolicy rule, from `first` to `last`, inclusive.

    The range 0 to 65535 matches all traffic of the protocol, including packets without a port.
    """

    transport: Transport
    first: int = 0
    last: int = LAST_PORT


class PodPort(NamedTuple):
    """A pod's IP address with one protocol and port number."""

    address: str
    transport: Transport
    port: int


class Policy(NamedTuple):
    """Identifies the ingress or egress part of a NetworkPolicy. `name` is `namespace/name`."""

    direction: Direction
    name: str

    def __str__(self) -> str:
        return f"{self.direction.value}-{self.name}"


class IsolatedPod(NamedTuple):
    """Identifies a pod, by IP address, whose traffic is restricted in one direction."""

    direction: Direction
    address: str


@dataclass(frozen=True, slots=True, kw_only=True)
class AllowRule:
    """A NetworkPolicy rule that allows traffic matching one of its peers and one of its ports."""

    any_peer: bool = False
    """Whether all peers are allowed. Otherwise, the peer must be in `peers` or `cidrs`."""
    peers: tuple[str, ...] = ()
    """The names of address sets in `DesiredPolicies.addresses`."""
    cidrs: tuple[str, ...] = ()
    ports: tuple[PortRange, ...] = ()
    """The allowed destination ports.

    If this and `port_sets` are empty, all ports and protocols are allowed.
    """
    port_sets: tuple[str, ...] = ()
    """The names of port sets in `DesiredPolicies.port_sets`."""


@dataclass(frozen=True, slots=True, kw_only=True)
class DesiredPolicies:
    """The NetworkPolicies to enforce on a node, with selectors resolved to IP addresses."""

    isolated: Mapping[IsolatedPod, tuple[Policy, ...]] = field(default_factory=dict)
    """The policies of each isolated pod. Traffic is allowed if at least one of them allows it."""
    policies: Mapping[Policy, tuple[AllowRule, ...]] = field(default_factory=dict)
    addresses: Mapping[str, frozenset[str]] = field(default_factory=dict)
    """Sets of IPv4 and IPv6 peer addresses, by set name."""
    port_sets: Mapping[str, frozenset[PodPort]] = field(default_factory=dict)
    """Sets of resolved named ports, by set name."""
    descriptions: Mapping[str, str] = field(default_factory=dict)
    """The selector that produced each set, by set name. It appears in the comments of the packet rules."""

    def __bool__(self) -> bool:
        return bool(self.isolated)


class PolicyRules(Protocol):
    """Programs the packet rules that enforce NetworkPolicies.

    Each call is one atomic transaction. If it raises NetworkError, no rule has changed.
    """

    async def replace(self, desired: DesiredPolicies) -> None:
        """Replace all NetworkPolicy rules with `desired`, keeping established connections open."""
        ...

    async def change(self, desired: DesiredPolicies) -> None:
        """Update the packet rules from the previously applied NetworkPolicies to `desired`.

        The cost depends only on the size of the difference.
        """
        ...

    async def intact(self) -> bool:
        """Return whether the NetworkPolicy rules still exist in the kernel.

        Another program may flush all rules at any time. This check is cheap.
        """
        ...

    async def clear(self) -> None:
        """Remove all NetworkPolicy rules, so that no pod's traffic is restricted."""
        ...
