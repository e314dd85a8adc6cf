"""Reports the destinations of packets that an nftables rule logs through nfnetlink_log."""

import asyncio
import socket
import struct
from collections.abc import Callable
from contextlib import suppress

from pyroute2.netlink import NETLINK_NETFILTER

from edgekube.host.network.base import Frontend, Transport
from edgekube.host.network.netlink import messages as netlink

_GROUP = struct.pack(">H", 0x454B)
_PACKET = 0x400
_CONFIG = 0x401
_COMMAND = 1
_BIND = b"\1"
_PAYLOAD = 9
_HEAD_BYTES = 64
"""The number of bytes to log per packet, which covers the longest IPv4 header and two ports."""
_MAX_READS_PER_WAKEUP = 64
"""The number of reads at a time. The limit keeps a packet flood from blocking the event loop."""


def log_statement() -> bytes:
    """Encode the nftables statement `log group ... snaplen 64 queue-threshold 1`.

    The statement is packed without pyroute2, which wrongly encodes the 16-bit fields as 32-bit numbers.
    """
    values = ((1, _GROUP), (3, struct.pack(">I", _HEAD_BYTES)), (4, struct.pack(">H", 1)))
    return netlink.nest(
        1, netlink.text(1, "log"), netlink.nest(2, *(netlink.attribute(*each) for each in values))
    )


def open_log() -> socket.socket:
    """Open a netlink socket that receives the packets that nftables rules log.

    It covers the network namespace of the calling thread.

    Raises:
        NetlinkError: The socket cannot subscribe to the nfnetlink_log group.
    """
    body = b"\0\0" + _GROUP + netlink.attribute(_COMMAND, _BIND)
    sock = socket.socket(socket.AF_NETLINK, socket.SOCK_RAW | socket.SOCK_NONBLOCK, NETLINK_NETFILTER)
    try:
        sock.send(netlink.message(_CONFIG, netlink.REQUEST | netlink.ACK, 1, body))
        # The first message may be a packet that was logged by the rules of a previous process.
        number, _detail = netlink.failure(next(netlink.messages(sock.recv(4096)))) or (0, "")
    except OSError as error:
        number = error.errno or 0
    if number:
        sock.close()
        raise netlink.NetlinkError("nfnetlink_log", number)
    return sock


class PacketLog:
    """Calls `on_packet` with the destination of each packet received on a socket from `open_log`."""

    def __init__(self, source: socket.socket, on_packet: Callable[[Frontend], None]) -> None:
        self._source = source
        self._logged = on_packet
        self._loop = asyncio.get_running_loop()
        self._loop.add_reader(source, self._read)

    def close(self) -> None:
        """Close the netlink socket that receives logged packets."""
        self._loop.remove_reader(self._source)
        self._source.close()

    def _read(self) -> None:
        # The queue is empty, or packets were lost (ENOBUFS). The senders of lost packets will retry.
        with suppress(OSError):
            for _ in range(_MAX_READS_PER_WAKEUP):
                for message in netlink.messages(self._source.recv(8192)):
                    packet = netlink.attributes(message.body, 4).get(_PAYLOAD, b"")
                    if message.type == _PACKET and (frontend := destination_of(packet)):
                        self._logged(frontend)


def destination_of(packet: bytes) -> Frontend | None:
    """Return the destination address, protocol and port of an IP packet (RFC 791, RFC 8200).

    Return None if the IP header is not directly followed by TCP, UDP or SCTP.
    """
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
