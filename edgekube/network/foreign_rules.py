"""Describes nftables rules of other programs (firewalld, ufw, Docker) that may drop pod traffic.

edgekube reads these rules but never changes them. An unsupported condition becomes a `Match` without a field,
which means that its result is unknown.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from enum import Enum
from typing import NamedTuple, Protocol


class Field(Enum):
    """The packet field that a `Match` compares. Field values are bytes in the kernel's format."""

    IN = "iifname"
    OUT = "oifname"
    SOURCE = "saddr"
    DESTINATION = "daddr"
    PROTOCOL = "l4proto"
    PORT = "dport"
    FAMILY = "nfproto"
    STATE = "ct state"
    STATUS = "ct status"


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


class Hook(Enum):
    """The netfilter hook of a base chain."""

    NONE = ""
    INPUT = "input"
    FORWARD = "forward"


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


class ForeignRules(Protocol):
    """Reads other programs' nftables rules."""

    async def chains(self) -> Sequence[Chain]:
        """Return all chains that handle IP packets in the tables of other programs.

        Raises:
            NetworkError: The rules cannot be read.
        """
        ...

    def close(self) -> None:
        """Release the resources that are used to read other programs' nftables rules."""
        ...


class MemoryForeignRules:
    """A fake `ForeignRules` that returns a predefined list of chains."""

    def __init__(self, chains: Sequence[Chain] = ()) -> None:
        self.stored_chains = chains

    async def chains(self) -> Sequence[Chain]:
        """Return the nftables chains that are stored in this fake."""
        return self.stored_chains

    def close(self) -> None:
        """Do nothing, because the fake holds no resources."""
