"""Encodes and decodes ARP packets for Ethernet (RFC 826)."""

import socket
import struct
from collections.abc import Iterable
from typing import NamedTuple

from edgekube.host.network.neighbors.address_claims import PacketKind
from edgekube.host.network.neighbors.base import NeighborMessage

ETHERTYPE = 0x0806
BROADCAST = b"\xff" * 6
REQUEST = 1
REPLY = 2
_FRAME = struct.Struct("!6s6sHHHBBH6s4s6s4s")
_ETHERNET = 1
_IPV4 = 0x0800


class ArpPacket(NamedTuple):
    """An ARP packet, with IP addresses as strings and MAC addresses as six bytes.

    A packet whose sender address is 0.0.0.0 is a probe (RFC 5227).
    """

    operation: int
    sender_mac: bytes
    sender: str
    target_mac: bytes
    target: str


def parse(frame: bytes) -> ArpPacket | None:
    """Decode an Ethernet frame. Return None if it is not an ARP packet for IPv4."""
    if len(frame) < _FRAME.size:
        return None
    _to, _from, kind, hardware, protocol, hlen, plen, operation, sha, spa, tha, tpa = _FRAME.unpack_from(
        frame
    )
    if (kind, hardware, protocol, hlen, plen) != (ETHERTYPE, _ETHERNET, _IPV4, 6, 4):
        return None
    return ArpPacket(operation, sha, socket.inet_ntoa(spa), tha, socket.inet_ntoa(tpa))


def build(packet: ArpPacket, *, to: bytes) -> bytes:
    """Encode an ARP packet as an Ethernet frame for the MAC address `to`."""
    return _FRAME.pack(
        to,
        packet.sender_mac,
        ETHERTYPE,
        _ETHERNET,
        _IPV4,
        6,
        4,
        packet.operation,
        packet.sender_mac,
        socket.inet_aton(packet.sender),
        packet.target_mac,
        socket.inet_aton(packet.target),
    )


def answer(request: ArpPacket, mac: bytes) -> bytes:
    """Build the ARP reply that maps the requested IP address to `mac`."""
    return build(
        ArpPacket(REPLY, mac, request.target, request.sender_mac, request.sender), to=request.sender_mac
    )


class Arp:
    """Implements `NeighborProtocol` for IPv4 with ARP."""

    ethertype = ETHERTYPE
    filter: tuple[tuple[int, int, int, int], ...] = ()

    def parse(self, frame: bytes) -> NeighborMessage | None:
        """Decode an Ethernet frame. Return None if it is not an ARP packet for IPv4."""
        packet = parse(frame)
        if packet is None:
            return None
        claimed = (packet.sender,) if packet.sender != "0.0.0.0" else ()
        is_request = packet.operation == REQUEST and packet.sender != packet.target
        return NeighborMessage(
            packet.sender_mac, claimed, packet.target if is_request else "", lambda mac: answer(packet, mac)
        )

    def broadcast(self, kind: PacketKind, address: str, mac: bytes) -> bytes:
        """Build a gratuitous ARP request or an ARP probe for an address.

        Args:
            kind: ANNOUNCE uses the address as both sender and target. PROBE uses 0.0.0.0 as the sender.
            mac: The MAC address of the sending interface.
        """
        sender = address if kind is PacketKind.ANNOUNCE else "0.0.0.0"
        return build(ArpPacket(REQUEST, mac, sender, bytes(6), address), to=BROADCAST)

    def groups(self, addresses: Iterable[str]) -> frozenset[str]:
        """Return an empty set, because ARP uses broadcast instead of multicast groups."""
        del addresses
        return frozenset()
