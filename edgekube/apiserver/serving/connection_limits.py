"""Limits on the connections that clients hold, by address or user."""

import asyncio
import resource
import socket
import sys

from edgekube.apiserver.base.user import ANONYMOUS, User
from edgekube.lib.net.connection_limit import FairConnectionLimit, network_of, shut_down

STRANGERS_CONNECTIONS = 256
"""Connections on which nobody was authenticated yet, of all addresses together; TLS may hold 0.6 MB for each."""
USERS_CONNECTIONS = 16_384
"""Connections of authenticated users, all together; fewer where half of the open files allowed are fewer."""
FAMILIAR_ADDRESSES = 4096
BULKY_CONNECTIONS = 16
BULKY_BYTES = 64 * 1024
"""So many of strangers' connections may have brought more than so much."""
SWEEP_SECONDS = 0.05
GRACE_SWEEPS = 5
"""A user's large first request is authenticated within that many turns of the event loop."""
TCPI_BYTES_RECEIVED = slice(128, 136)
"""Of struct tcp_info (linux/tcp.h)."""


class ConnectionLimits:
    """
    Counts connections by network address until somebody is authenticated on them, then by user.

    Addresses that users came from before are preferred: a stranger may have hundreds, in the users' own network.
    """

    def __init__(self, strangers: int = STRANGERS_CONNECTIONS) -> None:
        self._familiar: dict[str, None] = {}
        self.strangers = FairConnectionLimit(strangers, preferred=self._familiar)
        self._bulky: dict[socket.socket, int] = {}
        """In how many sweeps each was found."""
        self._timer: asyncio.TimerHandle | None = None
        files, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
        self.users = FairConnectionLimit(min(USERS_CONNECTIONS, files // 2))

    def accepted(self, sock: socket.socket, peer: object) -> None:
        """Count a new connection from the socket address `peer`."""
        key = _peer_key(peer)
        if key is None:
            return
        owner = key[0] if key[0] in self._familiar else network_of(key[0])
        self.strangers.add(owner, key, sock)
        self._sweep_later()

    def _sweep_later(self) -> None:
        if self._timer is None and len(self.strangers) > BULKY_CONNECTIONS:
            self._timer = asyncio.get_running_loop().call_later(SWEEP_SECONDS, self._sweep)

    def _sweep(self) -> None:
        """End bulky connections beyond their number. The kernel counts, whichever buffer or parser holds the bytes."""
        found = (sock for sock in self.strangers.sockets() if _bytes_received(sock) > BULKY_BYTES)
        self._bulky = {sock: self._bulky.get(sock, 0) + 1 for sock in found}
        self._timer = None
        for sock in [sock for sock, sweeps in self._bulky.items() if sweeps > GRACE_SWEEPS][
            BULKY_CONNECTIONS:
        ]:
            shut_down(sock)
        self._sweep_later()

    def authenticated(self, transport: asyncio.Transport | None, user: User) -> None:
        """Count a connection as the user's who sends requests on it."""
        key = _peer_key(transport.get_extra_info("peername")) if transport else None
        if key is None or user.name == ANONYMOUS.name:
            return
        sock = self.strangers.pop(key[0], key) or self.strangers.pop(network_of(key[0]), key)
        if sock is not None:
            self.users.add(user.name, key, sock)
            self._familiar[key[0]] = self._familiar.pop(key[0], None)
            if len(self._familiar) > FAMILIAR_ADDRESSES:
                del self._familiar[next(iter(self._familiar))]


def _bytes_received(sock: socket.socket) -> int:
    try:
        info = sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, TCPI_BYTES_RECEIVED.stop)
    except OSError:
        return 0
    return int.from_bytes(info[TCPI_BYTES_RECEIVED], sys.byteorder)


def _peer_key(peer: object) -> tuple[str, int] | None:
    """Return address and port; None for a Unix socket's."""
    return (str(peer[0]).partition("%")[0], int(peer[1])) if isinstance(peer, tuple) else None
