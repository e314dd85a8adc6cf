"""The relay process, which forwards WireGuard datagrams between nodes in different locations.

Run it as `python -m edgekube.host.network.wireguard.relay PORT [ADDRESS...]`. Without addresses, it listens
on all of them. It switches to its own user once it has opened the port.

The process reads commands from stdin and exits when stdin is closed. The line `SECRET PUBLIC-KEY` admits a
node, and the line `SECRET` removes it. Both values are hexadecimal.
"""

import os
import select
import socket
import sys
import time
from collections.abc import Sequence
from contextlib import suppress

from edgekube.host.network.wireguard.relay_table import RelayTable
from edgekube.lib.process.helper_users import RELAY_USER

_IP_PKTINFO = 8
_MAX_DATAGRAM_BYTES = 1500
_MAX_DATAGRAMS_PER_READ = 256
_RECEIVE_BUFFER_BYTES = 4 << 20


def _listen(port: int, address: str) -> socket.socket:
    try:
        udp = socket.socket(socket.AF_INET6, socket.SOCK_DGRAM)
        udp.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 0)
        udp.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_RECVPKTINFO, 1)
    except OSError:
        udp = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
        udp.setsockopt(socket.IPPROTO_IP, _IP_PKTINFO, 1)
    udp.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, _RECEIVE_BUFFER_BYTES)
    udp.settimeout(0)
    if address:
        address = str(socket.getaddrinfo(address, port, udp.family, flags=socket.AI_V4MAPPED)[0][4][0])
    udp.bind((address, port))
    return udp


def _forward(udp: socket.socket, table: RelayTable, *, by_address: dict[bytes, socket.socket]) -> None:
    now = time.monotonic()
    # The receive queue is empty or the send queue is full. The nodes retransmit lost data.
    with suppress(OSError):
        for _ in range(_MAX_DATAGRAMS_PER_READ):
            data, ((level, kind, info),), _flags, source = udp.recvmsg(_MAX_DATAGRAM_BYTES, 64)
            # Send from the address that the node connected to, or its NAT drops the packet. Routing picks the
            # interface.
            local = info[:16] + bytes(4) if level == socket.IPPROTO_IPV6 else bytes(4) + info[4:]
            by_address[local] = udp
            if delivery := table.route(data, source, local=local, now=now):
                sender = by_address.get(delivery[2], udp)
                sender.sendmsg((delivery[0],), ((level, kind, delivery[2]),), 0, delivery[1])


def serve(sockets: Sequence[socket.socket], commands: int) -> None:
    """Forward WireGuard datagrams between nodes on UDP sockets.

    The file descriptor `commands` delivers lines that add or remove nodes. The function returns when the
    writer closes it.
    """
    table = RelayTable()
    by_address: dict[bytes, socket.socket] = {}
    rest = b""
    while True:
        readable = select.select((commands, *(udp.fileno() for udp in sockets)), (), ())[0]
        if commands in readable:
            if not (text := os.read(commands, 1 << 16)):
                return
            *lines, rest = (rest + text).split(b"\n")
            for line in lines:
                secret, *key = map(bytes.fromhex, line.decode().split())
                if key:
                    table.add(secret, key[0])
                else:
                    table.remove(secret)
        for udp in sockets:
            if udp.fileno() in readable:
                _forward(udp, table, by_address=by_address)


if __name__ == "__main__":
    try:
        listeners = [_listen(int(sys.argv[1]), address) for address in sys.argv[2:] or [""]]
        RELAY_USER.become()
        serve(listeners, sys.stdin.fileno())
    except OSError as error:
        sys.exit(f"the relay between sites cannot use UDP port {sys.argv[1]}: {error.strerror}")
