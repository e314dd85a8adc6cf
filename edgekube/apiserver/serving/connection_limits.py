"""Limits the number of connections that each client address and each user can hold."""

import asyncio
import resource
import socket
import sys

from edgekube.apiserver.base.user import ANONYMOUS, User
from edgekube.lib.net.connection_limit import FairConnectionLimit, network_of, shut_down

MAX_UNAUTHENTICATED_CONNECTIONS = 256
"""The total limit on connections that are not yet authenticated. TLS may use 0.6 MB for each."""
MAX_AUTHENTICATED_CONNECTIONS = 16_384
"""The total limit on authenticated connections. At most half of the open file limit is used.

The API server also applies the limits in `connection_budget`, which depend on its memory.
"""
MAX_KNOWN_ADDRESSES = 4096
"""The number of client addresses to remember as having authenticated before."""
BULKY_CONNECTIONS = 16
"""The number of unauthenticated connections that may have received more than `BULKY_BYTES`."""
BULKY_BYTES = 64 * 1024
"""An unauthenticated connection that has received more than this counts as bulky."""
SWEEP_SECONDS = 0.05
GRACE_SWEEPS = 5
"""The number of sweeps in which a valid user's large first request is expected to be authenticated."""
TCPI_BYTES_RECEIVED = slice(128, 136)
"""The position of tcpi_bytes_received in struct tcp_info (linux/tcp.h)."""


class ConnectionLimits:
    """Counts connections by client address until they are authenticated, and by user afterward.

    When there are too many unauthenticated connections, addresses from which a user has authenticated before
    have priority. A limit per address is not enough, because an attacker may have hundreds of addresses in
    the users' network.
    """

    def __init__(self, max_unauthenticated: int = MAX_UNAUTHENTICATED_CONNECTIONS) -> None:
        self._known_addresses: dict[str, None] = {}
        self.unauthenticated = FairConnectionLimit(max_unauthenticated, preferred=self._known_addresses)
        self.relayed_nodes: set[tuple[str, int]] = set()
        """The source address and port of each connection that the WebSocket relay has admitted for a node.

        They have a separate limit until they are authenticated, so that other clients cannot displace them.
        """
        self._of_relayed_nodes = FairConnectionLimit(max_unauthenticated)
        self._bulky: dict[socket.socket, int] = {}
        """The number of consecutive sweeps in which each connection was bulky."""
        self._timer: asyncio.TimerHandle | None = None
        files, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
        self.users = FairConnectionLimit(min(MAX_AUTHENTICATED_CONNECTIONS, files // 2))

    def accepted(self, sock: socket.socket, peer: object) -> str:
        """Count a new connection from the socket address `peer`.

        Returns:
            The address or network that the connection counts against. It is empty for a Unix socket.
        """
        key = _peer_key(peer)
        if key is None:
            return ""
        owner = key[0] if key[0] in self._known_addresses else network_of(key[0])
        limit = self._of_relayed_nodes if key in self.relayed_nodes else self.unauthenticated
        limit.add(owner, key, sock)
        self._sweep_later()
        return owner

    def _sweep_later(self) -> None:
        if self._timer is None and len(self.unauthenticated) > BULKY_CONNECTIONS:
            self._timer = asyncio.get_running_loop().call_later(SWEEP_SECONDS, self._sweep)

    def _sweep(self) -> None:
        """Limit the number of unauthenticated connections that have sent a lot of data.

        At most `BULKY_CONNECTIONS` connections that have sent more than `BULKY_BYTES` stay open, and the rest
        are closed. The byte counts come from the kernel, so they do not depend on which buffer or parser
        holds the data.
        """
        bulky = (sock for sock in self.unauthenticated.sockets() if _bytes_received(sock) > BULKY_BYTES)
        self._bulky = {sock: self._bulky.get(sock, 0) + 1 for sock in bulky}
        self._timer = None
        for sock in [sock for sock, sweeps in self._bulky.items() if sweeps > GRACE_SWEEPS][
            BULKY_CONNECTIONS:
        ]:
            shut_down(sock)
        self._sweep_later()

    def authenticated(self, transport: asyncio.Transport | None, user: User) -> None:
        """Count a newly authenticated connection against its user's connection limit.

        It no longer counts against the limit for unauthenticated connections.
        """
        key = _peer_key(transport.get_extra_info("peername")) if transport else None
        if key is None or user.name == ANONYMOUS.name:
            return
        sock = (
            self.unauthenticated.pop(key[0], key)
            or self.unauthenticated.pop(network_of(key[0]), key)
            or self._of_relayed_nodes.pop(key[0], key)
        )
        if sock is not None:
            self.users.add(user.name, key, sock)
            self._known_addresses[key[0]] = self._known_addresses.pop(key[0], None)
            if len(self._known_addresses) > MAX_KNOWN_ADDRESSES:
                del self._known_addresses[next(iter(self._known_addresses))]


def _bytes_received(sock: socket.socket) -> int:
    try:
        info = sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, TCPI_BYTES_RECEIVED.stop)
    except OSError:
        return 0
    return int.from_bytes(info[TCPI_BYTES_RECEIVED], sys.byteorder)


def _peer_key(peer: object) -> tuple[str, int] | None:
    """Return the address and port of a peer, or None for a Unix socket."""
    return (str(peer[0]).partition("%")[0], int(peer[1])) if isinstance(peer, tuple) else None
