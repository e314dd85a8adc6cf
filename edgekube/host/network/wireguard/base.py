"""Constants, types and interfaces of the WireGuard tunnel between nodes in different locations."""

from collections.abc import Iterable, Mapping
from typing import NamedTuple, Protocol

DEVICE = "ekwg"
TRAP = "ekwg-trap"
MTU = 1280
"""The MTU of the WireGuard and trap devices, in bytes.

With WireGuard's 80 bytes of overhead, packets still fit through mobile networks. IPv6 allows no smaller MTU.
"""

SocketAddress = tuple[str, int]


class TunnelPeer(NamedTuple):
    """Another node's WireGuard public key and its pod CIDRs.

    The tunnel accepts a packet from that node only if the packet's source address is in these CIDRs.
    """

    key: bytes
    cidrs: tuple[str, ...]


class PeerCounters(NamedTuple):
    """The bytes of WireGuard messages received from and sent to a peer since it was added."""

    received: int = 0
    sent: int = 0


class WireGuardControl(Protocol):
    """Configures the WireGuard device. All calls block and can raise NetworkError or OSError."""

    def set_key(self, private_key: bytes) -> tuple[bytes, int]:
        """Set the WireGuard device's private key, and return its public key and UDP port."""
        ...

    def add_peer(self, peer: TunnelPeer, endpoint: SocketAddress) -> None:
        """Add a WireGuard peer whose UDP address is `endpoint`."""
        ...

    def remove_peer(self, key: bytes) -> None:
        """Remove the WireGuard peer with the given public key."""
        ...

    def counters(self) -> Mapping[bytes, PeerCounters]:
        """Return the bytes received from and sent to each WireGuard peer, by public key."""
        ...


class Tunnel(Protocol):
    """This node's end of an open WireGuard tunnel to nodes in other locations.

    Calls can raise NetworkError or OSError.
    """

    public_key: bytes

    async def connect(self, hosts: Iterable[str], port: int, *, secret: bytes) -> None:
        """Find the WireGuard relay on one of the servers and register this node with it.

        Args:
            hosts: The names or addresses of the servers that may run the relay.
            port: The relay's UDP port.
            secret: The secret, issued by the server, that authenticates this node to the relay.
        """
        ...

    def keep_alive(self) -> None:
        """Register with the WireGuard relay again, which keeps the NAT mapping open."""
        ...

    async def set_peers(self, peers: Iterable[TunnelPeer]) -> None:
        """Replace the WireGuard tunnel's peers and their routes, and restore what another program changed."""
        ...

    def send(self, peer: TunnelPeer, packets: Iterable[bytes]) -> None:
        """Start a handshake with a peer, and send the IP packets that were queued for it."""
        ...

    async def counters(self) -> Mapping[bytes, PeerCounters]:
        """Return the bytes received from and sent to each WireGuard peer, by public key."""
        ...
