"""A simulated LAN that carries ARP and NDP packets."""

from collections.abc import Callable
from dataclasses import dataclass, field

from edgekube.host.network.neighbors.address_claims import AddressClaims, OutgoingPacket


@dataclass(slots=True)
class MemoryLan:
    """A simulated LAN for tests. A socket that is `unplugged` neither sends nor receives."""

    sockets: "list[MemoryNeighborSocket]" = field(default_factory=list)

    def add_socket(self, name: str) -> "MemoryNeighborSocket":
        """Connect a machine called `name` to the simulated LAN, and return its ARP and NDP socket."""
        sock = MemoryNeighborSocket(self, name)
        self.sockets.append(sock)
        return sock

    def owners(self, address: str) -> list[str]:
        """Return the names of the simulated machines that answer ARP or NDP for an IP address."""
        return [sock.name for sock in self.sockets if sock.answers(address)]


class MemoryNeighborSocket:
    """One machine's ARP and NDP socket on a simulated LAN (`MemoryLan`)."""

    def __init__(self, lan: MemoryLan, name: str) -> None:
        self._lan = lan
        self.name = name
        self._claims: AddressClaims | None = None
        self._on_conflict: Callable[[str], None] = lambda _address: None
        self._on_link_change: Callable[[], None] = lambda: None
        self.unplugged = False

    def open(
        self, claims: AddressClaims, on_conflict: Callable[[str], None], on_link_change: Callable[[], None]
    ) -> None:
        """Start answering simulated ARP and NDP requests for the IP addresses in `claims`.

        Args:
            on_conflict: Called with an IP address when another machine uses the same address.
            on_link_change: Called when the socket is connected to the simulated LAN again.
        """
        self._claims = claims
        self._on_conflict = on_conflict
        self._on_link_change = on_link_change

    def set_connected(self, *, connected: bool) -> None:
        """Simulate plugging in or unplugging the network cable."""
        self.unplugged = not connected
        if connected:
            self._on_link_change()

    def answers(self, address: str) -> bool:
        """Return whether this simulated machine answers ARP or NDP requests for an IP address."""
        return not self.unplugged and self._claims is not None and self._claims.is_held(address)

    def send(self, packet: OutgoingPacket) -> None:
        """Deliver an ARP or NDP packet to the other machines on the simulated LAN."""
        if self.unplugged:
            return
        for other in self._lan.sockets:
            if other is self or other.unplugged:
                continue
            if packet.kind.name == "ANNOUNCE":
                other._on_conflict(packet.address)
            elif other.answers(packet.address):
                self._on_conflict(packet.address)

    def close(self) -> None:
        """Stop answering simulated ARP and NDP requests."""
        self._claims = None
