"""What both ends share: the resource's link (RFC 6690), and UDP sockets that reach one link only."""

import re
import socket
import struct
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from ipaddress import IPv4Interface, IPv6Interface

import aiocoap
from aiocoap.error import UnparsableMessage
from aiocoap.util import linkformat
from aiocoap.util.vendored.link_header import ParseException

PORT = 5683
GROUPS = {socket.AF_INET: "224.0.1.187", socket.AF_INET6: "ff02::fd"}
"""All CoAP Nodes (RFC 7252, 12.8)."""
CORE_PATH = (".well-known", "core")
JOIN_PATH = ("edgekube", "join")
RESOURCE_TYPE = "edgekube.join"
MAX_DATAGRAM_BYTES = 1152
"""What needs no fragments on any link (RFC 7252, 4.6)."""
MAX_OPTION_NUMBER = 300
FORMAT_OPTIONS = frozenset({12, 17})
"""Content-Format and Accept."""
PAYLOAD_MARKER = 0xFF
ATTRIBUTES = {
    "title": re.compile(r"[a-z0-9-]{1,63}"),
    "ca": re.compile(r"[0-9a-f]{64}"),
    "api": re.compile(r"https://([a-zA-Z0-9.-]{1,253}|\[[0-9a-f:.]{2,45}\]):[0-9]{1,5}"),
}
"""Of the link, in the order of ServerOffer's fields."""

Interfaces = Mapping[int, Sequence[IPv4Interface | IPv6Interface]]
"""Addresses by interface index."""


@dataclass(frozen=True, slots=True)
class ServerOffer:
    """What a server claims to be: its cluster's name, the SHA-256 of its CA, and the URL of its API."""

    cluster: str
    authority: str
    url: str

    def encode(self) -> bytes:
        """Return the link."""
        path = "/" + "/".join(JOIN_PATH)
        link = linkformat.Link(path, rt=RESOURCE_TYPE, title=self.cluster, ca=self.authority, api=self.url)
        return str(link).encode()

    @classmethod
    def decode(cls, payload: bytes) -> "ServerOffer | None":
        """Return the offer among the links of `payload`; None if there is no well-formed one."""
        if b"  " in payload:
            return None  # The library takes cubic time for blanks, in which the true server goes unheard.
        try:
            links = linkformat.parse(payload.decode()).links
        except (ParseException, ValueError):
            return None
        for link in links:
            said = dict(link.attr_pairs)
            is_valid = all(form.fullmatch(said.get(name) or "") for name, form in ATTRIBUTES.items())
            if is_valid and said.get("rt") == RESOURCE_TYPE:
                return cls(*(said[name] for name in ATTRIBUTES))
        return None


def decode_message(datagram: bytes) -> aiocoap.Message | None:
    """Return the message; None if the bytes are none."""
    try:
        return aiocoap.Message.decode(datagram) if _has_common_options(datagram) else None
    except (UnparsableMessage, ValueError, IndexError):
        return None


def _has_common_options(datagram: bytes) -> bool:
    """Tell whether option numbers and formats are small: aiocoap keeps each that it sees for ever. Raises IndexError."""
    at = 4 + (datagram[0] & 15)
    number = 0
    while at < len(datagram) and datagram[at] != PAYLOAD_MARKER:
        first = datagram[at]
        delta, at = _option_field(first >> 4, datagram, at=at + 1)
        length, at = _option_field(first & 15, datagram, at=at)
        number = number + delta
        at = at + length
        if number > MAX_OPTION_NUMBER or (number in FORMAT_OPTIONS and length > 1):
            return False
    return True


def _option_field(nibble: int, datagram: bytes, *, at: int) -> tuple[int, int]:
    """Return an option's delta or length, and the offset behind it (RFC 7252, 3.1)."""
    base, size = {13: (13, 1), 14: (269, 2)}.get(nibble, (nibble, 0))
    return base + int.from_bytes(datagram[at : at + size]), at + size


def link_socket(family: socket.AddressFamily, index: int, *, listening: bool) -> socket.socket:
    """Return a non-blocking socket on one interface whose packets pass no router; raises OSError."""
    group = socket.inet_pton(family, GROUPS[family])
    options: list[tuple[int, int, int | bytes]] = [
        (socket.SOL_SOCKET, socket.SO_BINDTODEVICE, socket.if_indextoname(index).encode()),
        (socket.SOL_SOCKET, socket.SO_REUSEADDR, int(listening)),
    ]
    if family == socket.AF_INET:
        options += [(socket.IPPROTO_IP, socket.IP_TTL, 1)]
        membership = (socket.IPPROTO_IP, socket.IP_ADD_MEMBERSHIP, group + struct.pack("4xi", index))
    else:
        options += [(socket.IPPROTO_IPV6, name, 1) for name in (socket.IPV6_UNICAST_HOPS, socket.IPV6_V6ONLY)]
        membership = (socket.IPPROTO_IPV6, socket.IPV6_JOIN_GROUP, group + struct.pack("i", index))
    sock = socket.socket(family, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK)
    try:
        for option in (*options, membership) if listening else options:
            sock.setsockopt(*option)
        sock.bind(("", PORT if listening else 0))
    except OSError:
        sock.close()
        raise
    return sock
