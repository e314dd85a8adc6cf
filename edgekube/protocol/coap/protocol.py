"""Contains the parts of CoAP discovery that the server and a joining node share.

These are the description of a server (in the CoRE Link Format, RFC 6690), message decoding, and UDP sockets
that are limited to the local network.
"""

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
"""The "All CoAP Nodes" multicast addresses (RFC 7252, 12.8)."""
CORE_PATH = (".well-known", "core")
JOIN_PATH = ("edgekube", "join")
RESOURCE_TYPE = "edgekube.join"
MAX_DATAGRAM_BYTES = 1152
"""The largest message that needs no fragmentation on any network (RFC 7252, 4.6)."""
MAX_OPTION_NUMBER = 300
FORMAT_OPTIONS = frozenset({12, 17})
"""The option numbers of Content-Format and Accept."""
PAYLOAD_MARKER = 0xFF
ATTRIBUTES = {
    "title": re.compile(r"[a-z0-9-]{1,63}"),
    "ca": re.compile(r"[0-9a-f]{64}"),
    "api": re.compile(r"https://([a-zA-Z0-9.-]{1,253}|\[[0-9a-f:.]{2,45}\]):[0-9]{1,5}"),
}
"""The valid form of each link attribute, in the order of the fields of ServerOffer."""
FORMER_DIGITS = 8
MAX_FORMER = 32
"""The number of former CAs that an offer lists, each with the first FORMER_DIGITS digits of its hash."""

Interfaces = Mapping[int, Sequence[IPv4Interface | IPv6Interface]]
"""The IP addresses of each network interface, by interface index."""


@dataclass(frozen=True, slots=True)
class ServerOffer:
    """A server's unauthenticated answer to discovery.

    It contains the cluster's name, the SHA-256 hash of its CA, and the URL of its API.
    """

    cluster: str
    authority: str
    url: str
    former: tuple[str, ...] = ()
    """The hashes of the CAs that rotations have replaced, newest first. A decoded offer has only prefixes."""

    def lists(self, authority: str) -> bool:
        """Return whether the server claims to have the CA with this hash, or to have had it."""
        return authority == self.authority or authority.startswith(self.former)

    def encode(self) -> bytes:
        """Encode this description of a server in the CoRE Link Format (RFC 6690)."""
        path = "/" + "/".join(JOIN_PATH)
        former = ",".join(each[:FORMER_DIGITS] for each in self.former[:MAX_FORMER])
        link = linkformat.Link(
            path,
            rt=RESOURCE_TYPE,
            title=self.cluster,
            ca=self.authority,
            api=self.url,
            **{"was": former} if former else {},
        )
        return str(link).encode()

    @classmethod
    def decode(cls, payload: bytes) -> "ServerOffer | None":
        """Decode a server's discovery response, which is in the CoRE Link Format (RFC 6690).

        Return the first valid description of a server, or None if there is none.
        """
        if b"  " in payload:
            # aiocoap parses repeated spaces in cubic time, which would block the real server's answer.
            return None
        try:
            links = linkformat.parse(payload.decode()).links
        except (ParseException, ValueError):
            return None
        for link in links:
            attributes = dict(link.attr_pairs)
            is_valid = all(
                pattern.fullmatch(attributes.get(name) or "") for name, pattern in ATTRIBUTES.items()
            )
            if is_valid and attributes.get("rt") == RESOURCE_TYPE:
                cluster, authority, url = (attributes[name] for name in ATTRIBUTES)
                former = re.findall(f"[0-9a-f]{{{FORMER_DIGITS}}}", attributes.get("was") or "")
                return cls(cluster, authority, url, tuple(former))
        return None


def decode_message(datagram: bytes) -> aiocoap.Message | None:
    """Decode a CoAP datagram. Return None if it is malformed."""
    try:
        return aiocoap.Message.decode(datagram) if _has_common_options(datagram) else None
    except (UnparsableMessage, ValueError, IndexError):
        return None


def _has_common_options(datagram: bytes) -> bool:
    """Return True if all CoAP option numbers and content format numbers in a datagram are small.

    The limits are MAX_OPTION_NUMBER and one byte, respectively. aiocoap permanently caches every such number
    that it decodes, so arbitrary numbers could exhaust the memory.

    Raises:
        IndexError: The datagram is empty.
    """
    offset = 4 + (datagram[0] & 15)
    number = 0
    while offset < len(datagram) and datagram[offset] != PAYLOAD_MARKER:
        first = datagram[offset]
        delta, offset = _option_field(first >> 4, datagram, offset=offset + 1)
        length, offset = _option_field(first & 15, datagram, offset=offset)
        number = number + delta
        offset = offset + length
        if number > MAX_OPTION_NUMBER or (number in FORMAT_OPTIONS and length > 1):
            return False
    return True


def _option_field(nibble: int, datagram: bytes, *, offset: int) -> tuple[int, int]:
    """Decode an option's delta or length, and return it with the next offset (RFC 7252, 3.1)."""
    base, size = {13: (13, 1), 14: (269, 2)}.get(nibble, (nibble, 0))
    return base + int.from_bytes(datagram[offset : offset + size]), offset + size


def link_socket(family: socket.AddressFamily, index: int, *, listening: bool) -> socket.socket:
    """Create a non-blocking UDP socket on one interface, whose packets do not cross routers.

    Args:
        family: AF_INET or AF_INET6.
        index: The index of the network interface.
        listening: Whether to bind to the CoAP port and join the multicast group, as a server does.

    Raises:
        OSError: The socket cannot be created or bound.
    """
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
