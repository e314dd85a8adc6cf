"""The destinations of packets that a rule logs to user space (nfnetlink_log)."""

import asyncio
import socket
import struct
from collections.abc import Callable
from contextlib import suppress

from pyroute2.netlink import NETLINK_NETFILTER

from edgekube.network.base import Frontend, Transport
from edgekube.network.netlink import messages as netlink

_GROUP = struct.pack(">H", 0x454B)
_PACKET = 0x400
_CONFIG = 0x401
_COMMAND = 1
_BIND = b"\1"
_PAYLOAD = 9
_HEAD_BYTES = 64
"""Enough for the longest IPv4 header and two ports."""
_DRAIN = 64
"""Packets taken at a time, so that a flood does not starve the other loops."""


def log_statement() -> bytes:
    """Say `log group … snaplen 64 queue-threshold 1`; pyroute2 packs these 16-bit numbers as 32-bit ones."""
    values = ((1, _GROUP), (3, struct.pack(">I", _HEAD_BYTES)), (4, struct.pack(">H", 1)))
    return netlink.nest(
        1, netlink.text(1, "log"), netlink.nest(2, *(netlink.attribute(*each) for each in values))
    )


def open_log() -> socket.socket:
    """Return a socket that gets what is logged in this thread's network namespace; raises NetlinkError."""
    body = b"\0\0" + _GROUP + netlink.attribute(_COMMAND, _BIND)
    made = socket.socket(socket.AF_NETLINK, socket.SOCK_RAW | socket.SOCK_NONBLOCK, NETLINK_NETFILTER)
    try:
        made.send(netlink.message(_CONFIG, netlink.REQUEST | netlink.ACK, 1, body))
        # Rules that the process before us left may have logged a packet first.
        number, _detail = netlink.failure(next(netlink.messages(made.recv(4096)))) or (0, "")
    except OSError as error:
        number = error.errno or 0
    if number:
        made.close()
        raise netlink.NetlinkError("nfnetlink_log", number)
    return made


class PacketLog:
    """Calls `logged` with the destination of each packet that a socket of `open_log` gets, until closed."""

    def __init__(self, source: socket.socket, logged: Callable[[Frontend], None]) -> None:
        self._source = source
        self._logged = logged
        self._loop = asyncio.get_running_loop()
        self._loop.add_reader(source, self._read)

    def close(self) -> None:
        """Close the socket."""
        self._loop.remove_reader(self._source)
        self._source.close()

    def _read(self) -> None:
        # Nothing is left, or some were lost (ENOBUFS): their senders try again.
        with suppress(OSError):
            for _ in range(_DRAIN):
                for answer in netlink.messages(self._source.recv(8192)):
                    packet = netlink.attributes(answer.body, 4).get(_PAYLOAD, b"")
                    if answer.type == _PACKET and (frontend := destination_of(packet)):
                        self._logged(frontend)


def destination_of(packet: bytes) -> Frontend | None:
    """Return where an IP packet goes (RFC 791, RFC 8200); None if it is no plain TCP, UDP or SCTP."""
    try:
        if packet[0] >> 4 == 4:
            family = socket.AF_INET
            address = packet[16:20]
            protocol = packet[9]
            size = (packet[0] & 15) * 4
        else:
            family = socket.AF_INET6
            address = packet[24:40]
            protocol = packet[6]
            size = 40
        (port,) = struct.unpack_from(">H", packet, size + 2)
        return Frontend(socket.inet_ntop(family, address), Transport(protocol), port)
    except (IndexError, ValueError, struct.error):
        return None
