"""The common interface of ARP and NDP: who on an Ethernet has which IP address."""

from collections.abc import Callable, Iterable
from typing import NamedTuple, Protocol

from edgekube.network.neighbors.address_claims import PacketKind


class NeighbourMessage(NamedTuple):
    """A decoded ARP or NDP frame. MACs are six bytes."""

    mac: bytes
    """The sender's."""
    addresses: tuple[str, ...]
    """IP addresses the sender claims to have."""
    requested: str
    """The address it resolves, "" if it is no request."""
    answer: Callable[[bytes], bytes]
    """Builds the reply that the given MAC has it."""


class NeighbourProtocol(Protocol):
    """Encodes and decodes the frames of ARP or NDP."""

    ethertype: int
    filter: tuple[tuple[int, int, int, int], ...]
    """A classic BPF program that selects its frames; () for all of the ethertype."""

    def parse(self, frame: bytes) -> NeighbourMessage | None:
        """Decode an Ethernet frame; None if it is of another protocol, or malformed."""
        ...

    def broadcast(self, kind: PacketKind, address: str, mac: bytes) -> bytes:
        """Return the frame that announces an address, or probes for it."""
        ...

    def groups(self, addresses: Iterable[str]) -> frozenset[str]:
        """Return the multicast groups that requests for these addresses are sent to."""
        ...
