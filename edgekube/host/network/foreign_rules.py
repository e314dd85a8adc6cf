"""Describes the firewall rules of other programs (firewalld, ufw, Docker) that may drop cluster traffic.

An unsupported condition becomes a `Match` without a field, which means that its result is unknown.
"""

import struct
from collections.abc import Sequence
from dataclasses import dataclass
from enum import Enum
from typing import NamedTuple, Protocol

from edgekube.host.network.base import Transport

CLUSTER_MARK = 0x1000
"""The bit of the packet mark that identifies cluster traffic. Tailscale, wg-quick and podman use others."""
ACCEPT_ARGUMENTS = ("-m", "mark", "--mark", f"{CLUSTER_MARK:#x}/{CLUSTER_MARK:#x}", "-j", "ACCEPT")
"""The iptables rule that accepts cluster traffic."""
OWN_COMMENT = "edgekube"
"""The comment that identifies edgekube's rule in another program's chain."""


class Field(Enum):
    """The packet field that a `Match` compares. Field values are bytes in the kernel's format."""

    IN = "iifname"
    OUT = "oifname"
    SOURCE = "saddr"
    DESTINATION = "daddr"
    PROTOCOL = "l4proto"
    PORT = "dport"
    PORTS = "sport . dport"
    PACKET_TYPE = "pkttype"
    FAMILY = "nfproto"
    STATE = "ct state"
    STATUS = "ct status"
    MARK = "meta mark"


class Match(NamedTuple):
    """A condition of an nftables rule, which compares a masked packet field with `value`.

    If `equal` is false, the comparison is negated. If `field` is None, edgekube cannot evaluate the
    condition.
    """

    field: Field | None = None
    value: bytes = b""
    mask: bytes = b""
    """The bit mask, which has the length of the field. An empty mask compares the whole field."""
    equal: bool = True
    last: bytes = b""
    """If this is not empty, the condition holds for all values from `value` to `last`."""


def match_mark(value: int, mask: int) -> Match:
    """Return the condition that the bits in `mask` of the packet mark equal `value`."""
    return Match(Field.MARK, struct.pack("=I", value), struct.pack("=I", mask))


class Verdict(Enum):
    """The action of an nftables rule for packets that meet all of the rule's conditions."""

    NONE = "goes on"
    ACCEPT = "accept"
    DROP = "drop"
    JUMP = "jump"
    GOTO = "goto"
    RETURN = "return"


class Rule(NamedTuple):
    """An nftables rule. `target` names the chain to continue in after a jump or goto."""

    matches: tuple[Match, ...]
    verdict: Verdict
    target: str = ""
    handle: int = 0
    """The number that identifies the rule in its chain."""
    comment: str = ""


class Hook(Enum):
    """The netfilter hook of a base chain."""

    NONE = ""
    INPUT = "input"
    FORWARD = "forward"
    OUTPUT = "output"


BUILT_IN_CHAINS = {"INPUT": Hook.INPUT, "FORWARD": Hook.FORWARD, "OUTPUT": Hook.OUTPUT}
"""The built-in chains of iptables' `filter` table."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Chain:
    """A chain in another program's nftables table. `family` is an address family from nft(8)."""

    family: str
    table: str
    name: str
    hook: Hook = Hook.NONE
    drops: bool = False
    """Whether the chain's default policy is to drop packets."""
    rules: tuple[Rule, ...] = ()
    legacy: bool = False
    """Whether the chain belongs to legacy iptables instead of nftables."""

    @property
    def is_built_in(self) -> bool:
        """Whether this is a built-in chain of iptables' `filter` table, which all programs share."""
        is_iptables = self.table == "filter" and self.family != "inet"
        return is_iptables and BUILT_IN_CHAINS.get(self.name) is self.hook

    @property
    def own_rules(self) -> tuple[Rule, ...]:
        """The rules that edgekube has added to this chain."""
        return tuple(
            rule
            for rule in (self.rules if self.is_built_in else ())
            if rule.comment == OWN_COMMENT and rule.matches == (match_mark(CLUSTER_MARK, CLUSTER_MARK),)
        )

    def shares_table(self, other: "Chain") -> bool:
        """Return whether both chains are in the same table."""
        return (self.family, self.table, self.legacy) == (other.family, other.table, other.legacy)


@dataclass(frozen=True, slots=True, kw_only=True)
class RuleChange:
    """The insertion or deletion of the rule that accepts cluster traffic."""

    chain: Chain
    handle: int
    """The rule to delete, or the rule before which to insert. 0 appends to the chain."""
    delete: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class ClusterTraffic:
    """The addresses and ports that identify cluster traffic, in addition to the pods' interfaces."""

    cluster_cidrs: tuple[str, ...]
    nodes: frozenset[str] = frozenset()
    """The IP addresses of all nodes."""
    cluster_ports: frozenset[tuple[Transport, int]] = frozenset()
    """The ports that are open between nodes."""
    ingress_ports: frozenset[int] = frozenset()
    """The TCP ports that are open to all clients."""


class HostFirewall(Protocol):
    """The firewall rules of other programs. All methods raise NetworkError if they fail."""

    async def chains(self) -> Sequence[Chain]:
        """Return the chains of other programs that handle IP packets."""
        ...

    async def mark(self, traffic: ClusterTraffic | None) -> None:
        """Set `CLUSTER_MARK` on this traffic from now on. None stops marking."""
        ...

    async def apply(self, change: RuleChange) -> None:
        """Insert or delete edgekube's rule. The change may be skipped if its chain is out of date."""
        ...
