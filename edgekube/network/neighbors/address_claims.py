"""
Address conflict detection for announced addresses (RFC 5227; the same for IPv6), without I/O.

An address that is taken over is announced at once, for its last owner is dead or told to stop.
After a start it is asked for first: what the disk says may be old. Who hears that another has an
address gives way, and asks again a minute later whether anybody is there. Owners ask as well now
and then, and when their cable is back: of two that took an address while they could not hear each
other one finds out.
"""

from collections.abc import Collection
from dataclasses import dataclass
from enum import Enum
from typing import NamedTuple

ANNOUNCEMENTS = 5
INTERVAL = 1.0
"""Seconds between announcements."""
PATIENCE = 2.0
"""Seconds to wait for an answer to a question."""
AGAIN = 60.0
"""Seconds until an address is asked for again, one given up as well as one held."""


class PacketKind(Enum):
    """A broadcast: an announcement of the address, or a probe whether another machine has it."""

    ANNOUNCE = "announce"
    PROBE = "probe"


class OutgoingPacket(NamedTuple):
    """A packet to broadcast now."""

    kind: PacketKind
    address: str


class _Phase(Enum):
    HELD = "held"
    ASKING = "asking"
    YIELDED = "yielded"


@dataclass(slots=True)
class _Claim:
    phase: _Phase
    at: float
    """When there is something to do next."""
    left: int = ANNOUNCEMENTS
    """Announcements still to be sent."""


class AddressClaims:
    """State of each address this node is to announce: probing, held or yielded. Times are seconds of one monotonic clock."""

    def __init__(self) -> None:
        self._claims: dict[str, _Claim] = {}
        self._started = False

    @property
    def addresses(self) -> frozenset[str]:
        """All of them, whether held or not."""
        return frozenset(self._claims)

    def set_addresses(self, addresses: Collection[str], now: float) -> None:
        """Replace the addresses to announce."""
        for gone in self._claims.keys() - set(addresses):
            del self._claims[gone]
        first = _Phase.HELD if self._started else _Phase.ASKING
        for address in addresses:
            self._claims.setdefault(address, _Claim(first, now))
        self._started = True

    def is_held(self, address: str) -> bool:
        """Tell whether this node holds an address, and so answers requests for it."""
        claim = self._claims.get(address)
        return claim is not None and claim.phase is _Phase.HELD

    def conflict(self, address: str, now: float) -> bool:
        """Yield an address that another machine has; return whether this node held it."""
        claim = self._claims.get(address)
        if claim is None:
            return False
        ours = claim.phase is _Phase.HELD
        self._claims[address] = _Claim(_Phase.YIELDED, now + AGAIN)
        return ours

    def probe_again(self, now: float) -> None:
        """Probe all held addresses: the link was down, and another machine may have taken them."""
        for claim in self._claims.values():
            if claim.phase is _Phase.HELD:
                claim.left = 0
                claim.at = now

    def due(self, now: float) -> list[OutgoingPacket]:
        """Return the packets to send now, and count them as sent."""
        return [packet for address, claim in self._claims.items() for packet in _step(address, claim, now)]

    def next_due(self) -> float | None:
        """Return when the next packet is due; None: none is."""
        return min((claim.at for claim in self._claims.values()), default=None)


def _step(address: str, claim: _Claim, now: float) -> list[OutgoingPacket]:
    if claim.at > now:
        return []
    match claim.phase:
        case _Phase.HELD if claim.left:
            claim.left -= 1
            claim.at = now + INTERVAL
            return [OutgoingPacket(PacketKind.ANNOUNCE, address)]
        case _Phase.HELD:
            claim.at = now + AGAIN
            return [OutgoingPacket(PacketKind.PROBE, address)]
        case _Phase.ASKING if claim.left == ANNOUNCEMENTS:
            claim.left = ANNOUNCEMENTS - 1
            claim.at = now + PATIENCE
            return [OutgoingPacket(PacketKind.PROBE, address)]
        case _Phase.ASKING:
            # Nobody answered.
            claim.phase = _Phase.HELD
            claim.left = ANNOUNCEMENTS - 1
            claim.at = now + INTERVAL
            return [OutgoingPacket(PacketKind.ANNOUNCE, address)]
        case _Phase.YIELDED:
            claim.phase = _Phase.ASKING
            claim.left = ANNOUNCEMENTS - 1
            claim.at = now + PATIENCE
            return [OutgoingPacket(PacketKind.PROBE, address)]
