"""Detects address conflicts for the IP addresses that this node announces (RFC 5227).

IPv4 and IPv6 follow the same rules:

- An address that moves to this node is announced immediately, because its previous owner has failed or was
  instructed to release it.
- After startup, the node probes an address before it announces it, because the state on disk may be stale.
- If another machine has the address, the node yields it and probes again a minute later.
- The owner also probes periodically and after its interface comes back up. This detects two nodes that took
  the same address while they were disconnected from each other.

The functions in this module do no I/O.
"""

from collections.abc import Collection
from dataclasses import dataclass
from enum import Enum
from typing import NamedTuple

ANNOUNCEMENT_COUNT = 5
ANNOUNCE_INTERVAL_SECONDS = 1.0
"""The time between two announcements of an address."""
PROBE_TIMEOUT_SECONDS = 2.0
"""The time to wait for a reply to an ARP or NDP probe."""
REPROBE_INTERVAL_SECONDS = 60.0
"""The time until a held or yielded address is probed again."""


class PacketKind(Enum):
    """The purpose of an ARP or NDP broadcast: to announce an IP address or to detect a conflict."""

    ANNOUNCE = "announce"
    PROBE = "probe"


class OutgoingPacket(NamedTuple):
    """An ARP or NDP packet that must be broadcast now."""

    kind: PacketKind
    address: str


class _Phase(Enum):
    HELD = "held"
    PROBING = "probing"
    YIELDED = "yielded"


@dataclass(slots=True)
class _Claim:
    phase: _Phase
    due_at: float
    """The time at which the next step is due."""
    remaining: int = ANNOUNCEMENT_COUNT
    """The number of announcements that remain to be sent."""


class AddressClaims:
    """Tracks the state of each IP address that this node should announce on the LAN.

    An address is being probed for conflicts, is held by this node, or was yielded to another machine. All
    times are in seconds on the same monotonic clock.
    """

    def __init__(self) -> None:
        self._claims: dict[str, _Claim] = {}
        self._started = False

    @property
    def addresses(self) -> frozenset[str]:
        """All IP addresses that this node should announce, including those it does not hold yet."""
        return frozenset(self._claims)

    def set_addresses(self, addresses: Collection[str], now: float) -> None:
        """Replace the set of IP addresses that this node should announce on the LAN."""
        for removed in self._claims.keys() - set(addresses):
            del self._claims[removed]
        initial_phase = _Phase.HELD if self._started else _Phase.PROBING
        for address in addresses:
            self._claims.setdefault(address, _Claim(initial_phase, now))
        self._started = True

    def is_held(self, address: str) -> bool:
        """Return whether this node holds an IP address and so answers ARP or NDP requests for it."""
        claim = self._claims.get(address)
        return claim is not None and claim.phase is _Phase.HELD

    def conflict(self, address: str, now: float) -> bool:
        """Give up an IP address that another machine uses. Return whether this node was holding it."""
        claim = self._claims.get(address)
        if claim is None:
            return False
        was_held = claim.phase is _Phase.HELD
        self._claims[address] = _Claim(_Phase.YIELDED, now + REPROBE_INTERVAL_SECONDS)
        return was_held

    def probe_again(self, now: float) -> None:
        """Schedule an immediate conflict probe (ARP or NDP) for every IP address this node holds.

        Call this after the network interface was down, because another machine may have taken the addresses.
        """
        for claim in self._claims.values():
            if claim.phase is _Phase.HELD:
                claim.remaining = 0
                claim.due_at = now

    def due(self, now: float) -> list[OutgoingPacket]:
        """Return the ARP and NDP packets that must be sent now, and record them as sent."""
        return [packet for address, claim in self._claims.items() for packet in _step(address, claim, now)]

    def next_due(self) -> float | None:
        """Return the time at which the next ARP or NDP packet must be sent.

        Return None if this node has no IP addresses to announce.
        """
        return min((claim.due_at for claim in self._claims.values()), default=None)


def _step(address: str, claim: _Claim, now: float) -> list[OutgoingPacket]:
    """Advance the conflict detection for an IP address if its timer has expired.

    Returns:
        The ARP or NDP packets to send.
    """
    if claim.due_at > now:
        return []
    match claim.phase:
        case _Phase.HELD if claim.remaining:
            claim.remaining -= 1
            claim.due_at = now + ANNOUNCE_INTERVAL_SECONDS
            return [OutgoingPacket(PacketKind.ANNOUNCE, address)]
        case _Phase.HELD:
            claim.due_at = now + REPROBE_INTERVAL_SECONDS
            return [OutgoingPacket(PacketKind.PROBE, address)]
        case _Phase.PROBING if claim.remaining == ANNOUNCEMENT_COUNT:
            claim.remaining = ANNOUNCEMENT_COUNT - 1
            claim.due_at = now + PROBE_TIMEOUT_SECONDS
            return [OutgoingPacket(PacketKind.PROBE, address)]
        case _Phase.PROBING:
            # No other machine replied to the probe.
            claim.phase = _Phase.HELD
            claim.remaining = ANNOUNCEMENT_COUNT - 1
            claim.due_at = now + ANNOUNCE_INTERVAL_SECONDS
            return [OutgoingPacket(PacketKind.ANNOUNCE, address)]
        case _Phase.YIELDED:
            claim.phase = _Phase.PROBING
            claim.remaining = ANNOUNCEMENT_COUNT - 1
            claim.due_at = now + PROBE_TIMEOUT_SECONDS
            return [OutgoingPacket(PacketKind.PROBE, address)]
