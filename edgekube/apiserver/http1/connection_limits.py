"""Limits on the connections that clients hold, by address or user."""

import asyncio
import resource
import socket

from edgekube.apiserver.authn.user import ANONYMOUS, User
from edgekube.lib.connection_limit import FairConnectionLimit, network_of

STRANGERS_CONNECTIONS = 256
"""Connections on which nobody was authenticated yet, of all addresses together; TLS may hold 0.6 MB for each."""
USERS_CONNECTIONS = 16_384
"""Connections of authenticated users, all together; fewer where half of the open files allowed are fewer."""
FAMILIAR_ADDRESSES = 4096


class ConnectionLimits:
    """
    Counts connections by network address until somebody is authenticated on them, then by user.

    Addresses that users came from before are preferred: a stranger may have hundreds, in the users' own network.
    """

    def __init__(self, strangers: int = STRANGERS_CONNECTIONS) -> None:
        self._familiar: dict[str, None] = {}
        self.strangers = FairConnectionLimit(strangers, preferred=self._familiar)
        files, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
        self.users = FairConnectionLimit(min(USERS_CONNECTIONS, files // 2))

    def accepted(self, sock: socket.socket, peer: object) -> None:
        """Count a new connection from the address `peer`."""
        if key := _peer_key(peer):
            self.strangers.add(key[0] if key[0] in self._familiar else network_of(key[0]), key, sock)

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


def _peer_key(peer: object) -> tuple[str, int] | None:
    """Return address and port; None for a Unix socket's."""
    return (str(peer[0]).partition("%")[0], int(peer[1])) if isinstance(peer, tuple) else None
