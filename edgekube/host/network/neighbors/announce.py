"""Announces load balancer addresses on the LAN with ARP and NDP, like MetalLB's layer 2 mode.

The addresses are not assigned to any interface. `address_claims` decides which packets to send and when. This
module runs the timers and sends the packets to a real or an in-memory LAN.
"""

import asyncio
import logging
from collections.abc import Callable, Collection
from typing import Protocol

from edgekube.host.network.neighbors.address_claims import AddressClaims, OutgoingPacket
from edgekube.lib.aio import wait_for_event
from edgekube.lib.problems import EXPECTED

log = logging.getLogger(__name__)


class NeighborSocket(Protocol):
    """Sends and receives ARP and NDP messages on a LAN."""

    def open(
        self, claims: AddressClaims, on_conflict: Callable[[str], None], on_link_change: Callable[[], None]
    ) -> None:
        """Start answering ARP and NDP requests for the IP addresses that this node holds.

        Args:
            claims: Tracks which IP addresses this node currently holds.
            on_conflict: Called with an IP address when another machine uses the same address.
            on_link_change: Called when a network interface goes down or comes back up.
        """
        ...

    def send(self, packet: OutgoingPacket) -> None:
        """Broadcast one ARP or NDP packet. A packet that cannot be sent is silently dropped."""
        ...

    def close(self) -> None:
        """Stop answering ARP and NDP requests, and close the socket."""
        ...


class AddressAnnouncer:
    """Announces IP addresses on the LAN, and answers ARP and NDP requests for them.

    It does so only while `run` is active.
    """

    def __init__(self, sock: NeighborSocket) -> None:
        self._socket = sock
        self._claims = AddressClaims()
        self._changed = asyncio.Event()

    def set_addresses(self, addresses: Collection[str]) -> None:
        """Replace the set of IP addresses that this node announces on the LAN."""
        self._claims.set_addresses(addresses, _now())
        self._changed.set()

    def is_held(self, address: str) -> bool:
        """Return whether this node answers for an address. It does not while another machine does."""
        return self._claims.is_held(address)

    def _on_conflict(self, address: str) -> None:
        if self._claims.conflict(address, _now()):
            log.warning(
                "address conflict: another machine on the LAN has %s; this node is no longer "
                "announcing it as a load balancer address",
                address,
                extra=EXPECTED,
            )
        self._changed.set()

    def _on_link_change(self) -> None:
        self._claims.probe_again(_now())
        self._changed.set()

    async def run(self) -> None:
        """Send ARP and NDP announcements and conflict probes until the task is canceled."""
        self._socket.open(self._claims, self._on_conflict, self._on_link_change)
        try:
            while True:
                self._changed.clear()
                for packet in self._claims.due(_now()):
                    self._socket.send(packet)
                due_at = self._claims.next_due()
                await wait_for_event(self._changed, None if due_at is None else max(due_at - _now(), 0))
        finally:
            self._socket.close()


def _now() -> float:
    return asyncio.get_running_loop().time()
