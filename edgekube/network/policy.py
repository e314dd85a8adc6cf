"""
The port of NetworkPolicy enforcement: which connections to and from this node's pods are allowed.

Values are addresses and ports only; selectors were resolved before (`proxy.policyplan`). A pod that
is not named in `Policing.isolated` is open. The node itself always reaches its pods and its pods
always reach it; a pod always reaches itself; answers always come back.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import Enum
from typing import NamedTuple, Protocol

from edgekube.network.base import Transport

LAST_PORT = 65535


class Direction(Enum):
    """Of traffic, seen from the pod."""

    INGRESS = "ingress"
    EGRESS = "egress"


class PortRange(NamedTuple):
    """Ports `first` to `last`, both included; 0 to 65535 means all of the protocol, said or not."""

    transport: Transport
    first: int = 0
    last: int = LAST_PORT


class PodPort(NamedTuple):
    """A port of a pod."""

    address: str
    transport: Transport
    port: int


class Policy(NamedTuple):
    """One direction of a NetworkPolicy; `name` is `namespace/name`."""

    direction: Direction
    name: str

    def __str__(self) -> str:
        return f"{self.direction.value}-{self.name}"


class IsolatedPod(NamedTuple):
    """One direction of a pod, by its address."""

    direction: Direction
    address: str


@dataclass(frozen=True, slots=True, kw_only=True)
class AllowRule:
    """Traffic that a policy allows: with one of the peers, to one of the ports."""

    any_peer: bool = False
    """All peers; else only those in one of `peers` or `cidrs`."""
    peers: tuple[str, ...] = ()
    """Names of sets in `Policing.addresses`."""
    cidrs: tuple[str, ...] = ()
    ports: tuple[PortRange, ...] = ()
    """Where it may go to; with `port_sets` empty too: anywhere, by any protocol."""
    port_sets: tuple[str, ...] = ()
    """Names of sets in `Policing.port_sets`."""


@dataclass(frozen=True, slots=True, kw_only=True)
class DesiredPolicies:
    """The policies to enforce on a node, with selectors resolved to addresses."""

    isolated: Mapping[IsolatedPod, tuple[Policy, ...]] = field(default_factory=dict)
    """Traffic of these pods is allowed if one of the policies allows it."""
    policies: Mapping[Policy, tuple[AllowRule, ...]] = field(default_factory=dict)
    addresses: Mapping[str, frozenset[str]] = field(default_factory=dict)
    """Sets of peers by name, of both families."""
    port_sets: Mapping[str, frozenset[PodPort]] = field(default_factory=dict)
    """Sets of named ports by name."""
    descriptions: Mapping[str, str] = field(default_factory=dict)
    """Selectors behind the sets, by name, for rules' comments."""

    def __bool__(self) -> bool:
        return bool(self.isolated)


class PolicyRules(Protocol):
    """Packet rules that enforce NetworkPolicies. Each call is one atomic transaction; on NetworkError nothing changed."""

    async def replace(self, desired: DesiredPolicies) -> None:
        """Make `desired` all there is, whatever was there; live connections go on."""
        ...

    async def change(self, desired: DesiredPolicies) -> None:
        """Go from what the last call made to `desired`; costs no more than the difference."""
        ...

    async def intact(self) -> bool:
        """Tell cheaply whether what was programmed is still there (another program may flush all rules)."""
        ...

    async def clear(self) -> None:
        """Remove all rules: no pod is isolated."""
        ...
