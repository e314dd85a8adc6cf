"""The relay process, which forwards WireGuard datagrams between nodes in different locations.

Run it as `python -m edgekube.host.network.wireguard.relay PORT`. It switches to its own user once it has
opened the port.

The process reads commands from stdin and exits when stdin is closed. The line `SECRET PUBLIC-KEY` admits a
node, and the line `SECRET` removes it. Both values are hexadecimal.
"""

import os
import select
import socket
import sys
import time
from contextlib import suppress

from edgekube.host.network.wireguard.relay_table import RelayTable
from edgekube.lib.process.helper_users import RELAY_USER

_IP_PKTINFO = 8
_MAX_DATAGRAM_BYTES = 1500
_MAX_DATAGRAMS_PER_READ = 256
_RECEIVE_BUFFER_BYTES = 4 << 20


def _listen(port: int) -> socket.socket:
    try:
        udp = socket.socket(socket.AF_INET6, socket.SOCK_DGRAM)
        udp.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 0)
        udp.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_RECVPKTINFO, 1)
    except OSError:
        udp = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
        udp.setsockopt(socket.IPPROTO_IP, _IP_PKTINFO, 1)
    udp.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, _RECEIVE_BUFFER_BYTES)
    udp.settimeout(0)
    udp.bind(("", port))
    return udp


def _forward(udp: socket.socket, table: RelayTable) -> None:
    now = time.monotonic()
    # The receive queue is empty or the send queue is full. The nodes retransmit lost data.
    with suppress(OSError):
        for _ in range(_MAX_DATAGRAMS_PER_READ):
            data, ((level, kind, info),), _flags, source = udp.recvmsg(_MAX_DATAGRAM_BYTES, 64)
            # Send from the address that the node connected to, or its NAT drops the packet. Routing picks the
            # interface.
            local = info[:16] + bytes(4) if level == socket.IPPROTO_IPV6 else bytes(4) + info[4:]
            if delivery := table.route(data, source, local=local, now=now):
                udp.sendmsg((delivery[0],), ((level, kind, delivery[2]),), 0, delivery[1])


def serve(udp: socket.socket, commands: int) -> None:
    """Forward WireGuard datagrams between nodes on the socket `udp`.

    The file descriptor `commands` delivers lines that add or remove nodes. The function returns when the
    writer closes it.
    """
    table = RelayTable()
    rest = b""
    while True:
        if commands in select.select((commands, udp.fileno()), (), ())[0]:
            if not (text := os.read(commands, 1 << 16)):
                return
            *lines, rest = (rest + text).split(b"\n")
            for line in lines:
                secret, *key = map(bytes.fromhex, line.decode().split())
                if key:
                    table.add(secret, key[0])
                else:
                    table.remove(secret)
        _forward(udp, table)


if __name__ == "__main__":
    try:
        listener = _listen(int(sys.argv[1]))
        RELAY_USER.become()
        serve(listener, sys.stdin.fileno())
    except OSError as error:
        sys.exit(f"the relay between sites cannot use UDP port {sys.argv[1]}: {error.strerror}")
