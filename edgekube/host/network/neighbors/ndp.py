"""Encodes and decodes IPv6 neighbor solicitations and advertisements for Ethernet (RFC 4861).

An advertisement to all nodes with the override flag is the IPv6 equivalent of a gratuitous ARP. A
solicitation from the unspecified address checks whether an address is in use, as in duplicate address
detection (RFC 4862).
"""

import struct
from collections.abc import Iterable
from ipaddress import IPv6Address
from socket import AF_INET6, inet_ntop, inet_pton
from typing import NamedTuple

from edgekube.host.network.neighbors.address_claims import PacketKind
from edgekube.host.network.neighbors.base import NeighborMessage

ETHERTYPE = 0x86DD
SOLICITATION = 135
ADVERTISEMENT = 136
SOLICITED = 0x40000000
OVERRIDE = 0x20000000
UNSPECIFIED = "::"
ALL_NODES = "ff02::1"
_HOP_LIMIT = 255
"""The required hop limit. A packet that has passed through a router cannot have this value."""
_ICMP = 58
_SOURCE_OPTION = 1
_TARGET_OPTION = 2
_ETHERNET = struct.Struct("!6s6sH")
_IP = struct.Struct("!IHBB16s16s")
_BODY = struct.Struct("!BBHI16s")
_PSEUDO = struct.Struct("!16s16sII")
_GROUP = int(IPv6Address("ff02::1:ff00:0"))


class NdpPacket(NamedTuple):
    """A neighbor solicitation or advertisement.

    IP addresses are strings, and `mac` is six bytes. Only advertisements use `flags`.
    """

    type: int
    mac: bytes
    source: str
    destination: str
    target: str
    flags: int = 0


def parse(frame: bytes) -> NdpPacket | None:
    """Decode an Ethernet frame that contains an IPv6 neighbor solicitation or advertisement.

    Return None if the frame is invalid or contains anything else.
    """
    start = _ETHERNET.size + _IP.size
    if len(frame) < start + _BODY.size:
        return None
    _to, mac, kind = _ETHERNET.unpack_from(frame)
    version, size, next_header, hops, source, destination = _IP.unpack_from(frame, _ETHERNET.size)
    body = frame[start : start + size]
    if (kind, version >> 28, next_header, hops) != (ETHERTYPE, 6, _ICMP, _HOP_LIMIT) or size < _BODY.size:
        return None
    icmp_type, code, _checksum, flags, target = _BODY.unpack_from(body)
    if icmp_type not in {SOLICITATION, ADVERTISEMENT} or code or target[0] == 0xFF or len(body) != size:
        return None
    if _checksum_of(source, destination, body):
        return None
    source_ip, destination_ip, target_ip = (
        inet_ntop(AF_INET6, address) for address in (source, destination, target)
    )
    return NdpPacket(icmp_type, mac, source_ip, destination_ip, target_ip, flags)


def build(packet: NdpPacket, *, to: bytes = b"") -> bytes:
    """Encode an NDP packet as an Ethernet frame for the MAC address `to`.

    If `to` is empty, the frame goes to the multicast MAC address of the packet's destination.
    """
    source = inet_pton(AF_INET6, packet.source)
    destination = inet_pton(AF_INET6, packet.destination)
    body = _BODY.pack(packet.type, 0, 0, packet.flags, inet_pton(AF_INET6, packet.target))
    if packet.type == ADVERTISEMENT:
        body += bytes([_TARGET_OPTION, 1]) + packet.mac
    elif packet.source != UNSPECIFIED:
        body += bytes([_SOURCE_OPTION, 1]) + packet.mac
    body = body[:2] + struct.pack("!H", _checksum_of(source, destination, body)) + body[4:]
    ethernet = _ETHERNET.pack(to or b"\x33\x33" + destination[-4:], packet.mac, ETHERTYPE)
    return ethernet + _IP.pack(6 << 28, len(body), _ICMP, _HOP_LIMIT, source, destination) + body


def group_of(address: str) -> str:
    """Return the solicited-node multicast address (RFC 4291, 2.7.1)."""
    return str(IPv6Address(_GROUP | int(IPv6Address(address)) & 0xFFFFFF))


def answer(request: NdpPacket, mac: bytes) -> bytes:
    """Build the neighbor advertisement that maps the requested IPv6 address to `mac`.

    A duplicate address detection probe has no source address, so the reply to it is sent to the all-nodes
    multicast address.
    """
    if request.source == UNSPECIFIED:
        return build(NdpPacket(ADVERTISEMENT, mac, request.target, ALL_NODES, request.target, OVERRIDE))
    reply = NdpPacket(
        ADVERTISEMENT, mac, request.target, request.source, request.target, SOLICITED | OVERRIDE
    )
    return build(reply, to=request.mac)


def _checksum_of(source: bytes, destination: bytes, body: bytes) -> int:
    """Compute the ICMPv6 checksum of a message body (RFC 4443, 2.3).

    To create a checksum, pass a body whose checksum field is 0. For a body with a valid checksum, the result
    is 0.
    """
    data = _PSEUDO.pack(source, destination, len(body), _ICMP) + body + b"\0" * (len(body) & 1)
    total: int = sum(struct.unpack(f"!{len(data) // 2}H", data))
    while total >> 16:
        total = (total & 0xFFFF) + (total >> 16)
    return total ^ 0xFFFF


class Ndp:
    """Implements `NeighborProtocol` for IPv6 with the Neighbor Discovery Protocol."""

    ethertype = ETHERTYPE
    filter: tuple[tuple[int, int, int, int], ...] = (
        # Accept only ICMPv6 solicitations and advertisements. Otherwise, every IPv6 packet would wake the
        # agent.
        (0x30, 0, 0, _ETHERNET.size + 6),
        (0x15, 0, 4, _ICMP),
        (0x30, 0, 0, _ETHERNET.size + _IP.size),
        (0x15, 1, 0, SOLICITATION),
        (0x15, 0, 1, ADVERTISEMENT),
        (0x06, 0, 0, 0xFFFF),
        (0x06, 0, 0, 0),
    )

    def parse(self, frame: bytes) -> NeighborMessage | None:
        """Decode an Ethernet frame that contains an IPv6 neighbor solicitation or advertisement.

        Return None if the frame is invalid or contains anything else.
        """
        packet = parse(frame)
        if packet is None:
            return None
        claimed = {packet.source} if packet.source != UNSPECIFIED else set()
        if packet.type == ADVERTISEMENT:
            claimed.add(packet.target)
        requested = packet.target if packet.type == SOLICITATION else ""
        return NeighborMessage(packet.mac, tuple(claimed), requested, lambda mac: answer(packet, mac))

    def broadcast(self, kind: PacketKind, address: str, mac: bytes) -> bytes:
        """Build an unsolicited advertisement or a duplicate address detection probe.

        Args:
            kind: ANNOUNCE builds the advertisement, and PROBE builds the probe.
            mac: The MAC address of the sending interface.
        """
        if kind is PacketKind.ANNOUNCE:
            return build(NdpPacket(ADVERTISEMENT, mac, address, ALL_NODES, address, OVERRIDE))
        return build(NdpPacket(SOLICITATION, mac, UNSPECIFIED, group_of(address), address))

    def groups(self, addresses: Iterable[str]) -> frozenset[str]:
        """Return the solicited-node multicast groups of the IPv6 addresses. Ignore IPv4 addresses."""
        return frozenset(group_of(address) for address in addresses if ":" in address)
