"""A limit on open connections that nobody can use up for the others."""

import ipaddress
import socket
from collections.abc import Container, Hashable

PREFERRED_CONNECTIONS = 8
"""Of a preferred owner, that do not count when it is decided who holds most."""


class FairConnectionLimit:
    """
    At most `limit` open connections of all owners together.

    One more closes the oldest connection of the owner that holds most: whoever opens connections
    and leaves them open displaces only their own.
    """

    def __init__(self, limit: int, *, preferred: Container[str] = ()) -> None:
        self._limit = limit
        self._preferred = preferred
        self._size = 0
        self._by_owner: dict[str, dict[Hashable, socket.socket]] = {}

    def add(self, owner: str, key: Hashable, sock: socket.socket) -> None:
        """Count a connection; `key` names it among its owner's."""
        if self._size >= self._limit:
            self._forget_closed()
        if self._size >= self._limit:
            self._close_one()
        mine = self._by_owner.setdefault(owner, {})
        self._size += key not in mine
        mine[key] = sock

    def pop(self, owner: str, key: Hashable) -> socket.socket | None:
        """Stop counting a connection, and return its socket."""
        mine = self._by_owner.get(owner, {})
        sock = mine.pop(key, None)
        if sock is not None:
            self._size -= 1
            if not mine:
                del self._by_owner[owner]
        return sock

    def __len__(self) -> int:
        return self._size

    def sockets(self) -> list[socket.socket]:
        """Return the open connections."""
        self._forget_closed()
        return [sock for mine in self._by_owner.values() for sock in mine.values()]

    def close_all(self, owner: str) -> None:
        """Close the connections of an owner."""
        for sock in self._by_owner.get(owner, {}).values():
            shut_down(sock)

    def _forget_closed(self) -> None:
        """Stop counting what has ended: nobody says so, which costs a connection nothing."""
        for owner, mine in tuple(self._by_owner.items()):
            for key in [key for key, sock in mine.items() if sock.fileno() < 0]:
                self.pop(owner, key)

    def _weight(self, owner: str) -> int:
        return len(self._by_owner[owner]) - PREFERRED_CONNECTIONS * (owner in self._preferred)

    def _close_one(self) -> None:
        owner = max(self._by_owner, key=self._weight)
        sock = self.pop(owner, next(iter(self._by_owner[owner])))
        if sock is not None:
            shut_down(sock)


def shut_down(sock: socket.socket) -> None:
    """End a connection that an event loop serves."""
    try:
        # The event loop, to which it belongs, sees its end and closes it.
        sock.shutdown(socket.SHUT_RDWR)
    except OSError:
        return  # It had ended.


def network_of(address: str) -> str:
    """Return what one machine can have addresses of: an IPv4 address, or an IPv6 network of 64 bits."""
    if ":" not in address:
        return address
    found = ipaddress.IPv6Address(address)
    return str(found.ipv4_mapped or int(found) >> 64)
