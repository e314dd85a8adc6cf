"""
Announces load balancer addresses on the LAN by ARP and NDP, as MetalLB's layer 2 mode does.

No interface has these addresses. `address_claims` decides what to send when; this waits and sends, through the
node's LANs (`neighbour_socket`) or one in memory.
"""

import asyncio
import logging
from collections.abc import Callable, Collection
from dataclasses import dataclass, field
from typing import Protocol

from edgekube.network.neighbors.address_claims import AddressClaims, OutgoingPacket

log = logging.getLogger(__name__)


class NeighbourSocket(Protocol):
    """Sends and receives neighbour messages (ARP, NDP) on a LAN."""

    def open(self, claims: AddressClaims, heard: Callable[[str], None], back: Callable[[], None]) -> None:
        """
        Begin to answer for what `claims` holds.

        `heard(address)` is called when another machine has one, `back()` when the line was cut and is whole again.
        """
        ...

    def send(self, packet: OutgoingPacket) -> None:
        """Send one packet to all; what cannot be sent is lost, as on any LAN."""
        ...

    def close(self) -> None:
        """End it."""
        ...


class AddressAnnouncer:
    """Announces addresses and answers requests for them while `run` runs."""

    def __init__(self, line: NeighbourSocket) -> None:
        self._line = line
        self._claims = AddressClaims()
        self._changed = asyncio.Event()

    def set_addresses(self, addresses: Collection[str]) -> None:
        """Replace the announced addresses."""
        self._claims.set_addresses(addresses, _now())
        self._changed.set()

    def _heard(self, address: str) -> None:
        if self._claims.conflict(address, _now()):
            log.warning(
                "address conflict: another machine on the LAN has %s; no longer announcing it", address
            )
        self._changed.set()

    def _back(self) -> None:
        self._claims.probe_again(_now())
        self._changed.set()

    async def run(self) -> None:
        """Announce until cancelled."""
        self._line.open(self._claims, self._heard, self._back)
        try:
            while True:
                self._changed.clear()
                for packet in self._claims.due(_now()):
                    self._line.send(packet)
                at = self._claims.next_due()
                try:
                    async with asyncio.timeout(None if at is None else max(at - _now(), 0)):
                        await self._changed.wait()
                except TimeoutError:
                    continue
        finally:
            self._line.close()


def _now() -> float:
    return asyncio.get_running_loop().time()


@dataclass(slots=True)
class MemoryLan:
    """A LAN in memory; lines that are `unplugged` neither hear nor are heard."""

    lines: "list[MemoryNeighbourSocket]" = field(default_factory=list)

    def line(self, name: str) -> "MemoryNeighbourSocket":
        """Connect a machine."""
        made = MemoryNeighbourSocket(self, name)
        self.lines.append(made)
        return made

    def owners(self, address: str) -> list[str]:
        """Return the machines that answer for an address."""
        return [line.name for line in self.lines if line.answers(address)]


class MemoryNeighbourSocket:
    """One machine's connection to a MemoryLan."""

    def __init__(self, lan: MemoryLan, name: str) -> None:
        self._lan = lan
        self.name = name
        self._claims: AddressClaims | None = None
        self._heard: Callable[[str], None] = lambda _address: None
        self._back: Callable[[], None] = lambda: None
        self.unplugged = False

    def open(self, claims: AddressClaims, heard: Callable[[str], None], back: Callable[[], None]) -> None:
        """Connect."""
        self._claims = claims
        self._heard = heard
        self._back = back

    def plug(self, *, into: bool) -> None:
        """Cut the line, or make it whole again."""
        self.unplugged = not into
        if into:
            self._back()

    def answers(self, address: str) -> bool:
        """Tell whether a question for the address is answered here."""
        return not self.unplugged and self._claims is not None and self._claims.is_held(address)

    def send(self, packet: OutgoingPacket) -> None:
        """Tell the others, or ask them."""
        if self.unplugged:
            return
        for other in self._lan.lines:
            if other is self or other.unplugged:
                continue
            if packet.kind.name == "ANNOUNCE":
                other._heard(packet.address)  # noqa: SLF001 - the LAN's own lines
            elif other.answers(packet.address):
                self._heard(packet.address)

    def close(self) -> None:
        """Disconnect."""
        self._claims = None
