"""Finds the local user at the other end of a TCP connection (sock_diag(7)).

Unlike a search in /proc/net/tcp, the lookup does not slow down when a user opens many connections.
"""

import socket
import struct

from edgekube.host.network.netlink.messages import REQUEST, message, messages

_NETLINK_SOCK_DIAG = 4
_SOCK_DIAG_BY_FAMILY = 20
_NO_COOKIE = b"\xff" * 8
_TCP_LISTEN = 10
_QUERY = struct.Struct("!BB6xHH16s16s4x8s")
"""The family, protocol, ports, addresses and cookie in struct inet_diag_req_v2."""
_RESULT = struct.Struct("=xB62xII")
"""The state, user ID and inode in struct inet_diag_msg."""


def peer_user(sock: socket.socket) -> int | None:
    """Return the peer's user ID, or None if it has no open socket in this network namespace."""
    try:
        ends = (sock.getpeername(), sock.getsockname())
        ports = (end[1] for end in ends)
        addresses = (socket.inet_pton(sock.family, end[0]) for end in ends)
        query = _QUERY.pack(sock.family, socket.IPPROTO_TCP, *ports, *addresses, _NO_COOKIE)
        with socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, _NETLINK_SOCK_DIAG) as netlink:
            netlink.send(message(_SOCK_DIAG_BY_FAMILY, REQUEST, 1, query))
            reply = next(messages(netlink.recv(4096, socket.MSG_DONTWAIT)))
    except OSError:
        return None
    if reply.type != _SOCK_DIAG_BY_FAMILY:
        return None
    state, user, inode = _RESULT.unpack_from(reply.body)
    # A closed socket appears to belong to root. Without a match, the kernel returns the port's listener.
    return user if inode and state != _TCP_LISTEN else None
