"""The common interface of ARP and NDP, which resolve IP addresses to MAC addresses."""

from collections.abc import Callable, Iterable
from typing import NamedTuple, Protocol

from edgekube.host.network.neighbors.address_claims import PacketKind


class NeighborMessage(NamedTuple):
    """A decoded ARP or NDP frame."""

    mac: bytes
    """The sender's MAC address, as six bytes."""
    addresses: tuple[str, ...]
    """The IP addresses that the sender claims to have."""
    requested: str
    """The IP address that the sender is resolving, or "" if the frame is not a request."""
    answer: Callable[[bytes], bytes]
    """A function that builds the reply frame, which maps the requested address to the given MAC address."""


class NeighborProtocol(Protocol):
    """Encodes and decodes the frames of ARP or NDP."""

    ethertype: int
    filter: tuple[tuple[int, int, int, int], ...]
    """A classic BPF program that selects the protocol's frames.

    If it is empty, all frames of the EtherType match.
    """

    def parse(self, frame: bytes) -> NeighborMessage | None:
        """Decode an Ethernet frame. Return None if it is malformed or uses another protocol."""
        ...

    def broadcast(self, kind: PacketKind, address: str, mac: bytes) -> bytes:
        """Build the ARP or NDP frame that announces an IP address or checks whether it is in use.

        Args:
            mac: The MAC address of the sending interface, as six bytes.
        """
        ...

    def groups(self, addresses: Iterable[str]) -> frozenset[str]:
        """Return the multicast groups on which ARP or NDP requests for these IP addresses arrive."""
        ...
