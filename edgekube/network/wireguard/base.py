"""Names, values and interfaces of the tunnel between sites."""

from collections.abc import Iterable, Mapping
from typing import NamedTuple, Protocol

DEVICE = "ekwg"
TRAP = "ekwg-trap"
MTU = 1280
"""Of both devices: with WireGuard's 80 bytes it passes mobile networks, and IPv6 allows no less."""

SocketAddress = tuple[str, int]


class TunnelPeer(NamedTuple):
    """Another node's public key and its pod CIDRs, the only sources that it may use."""

    key: bytes
    cidrs: tuple[str, ...]


class PeerCounters(NamedTuple):
    """Bytes of WireGuard's messages since the peer was added."""

    received: int = 0
    sent: int = 0


class WireGuardControl(Protocol):
    """Configures DEVICE. All calls block, and raise NetworkError or OSError."""

    def set_key(self, private_key: bytes) -> tuple[bytes, int]:
        """Set the private key; return the public key and the UDP port."""
        ...

    def add_peer(self, peer: TunnelPeer, endpoint: SocketAddress) -> None:
        """Add a peer that is reached at `endpoint`."""
        ...

    def remove_peer(self, key: bytes) -> None:
        """Remove the peer of that public key."""
        ...

    def counters(self) -> Mapping[bytes, PeerCounters]:
        """Return the counters of all peers by public key."""
        ...

    def close(self) -> None:
        """Release sockets and processes."""
        ...


class Tunnel(Protocol):
    """A node's end of the tunnel while it is open; calls raise NetworkError or OSError."""

    public_key: bytes

    async def connect(self, hosts: Iterable[str], port: int, *, secret: bytes) -> None:
        """Find the relay at one of `hosts`, and register there."""
        ...

    def keep_alive(self) -> None:
        """Register again, which keeps the way through NAT open."""
        ...

    async def set_peers(self, peers: Iterable[TunnelPeer]) -> None:
        """Make these the only peers, with routes to their pods."""
        ...

    def send(self, peer: TunnelPeer, packets: Iterable[bytes]) -> None:
        """Start a handshake with a peer, and send it the IP packets that waited."""
        ...

    async def counters(self) -> Mapping[bytes, PeerCounters]:
        """Return the counters of all peers by public key."""
        ...
