"""Limits the number of open connections so that one client cannot lock out the others."""

import asyncio
import ipaddress
import socket
from collections.abc import Callable, Container, Coroutine, Hashable
from typing import Any

from edgekube.lib.aio import run_until_event

PREFERRED_CONNECTIONS = 8
"""The number of a preferred owner's connections that are ignored when choosing a connection to close."""
MIN_SCAN_SIZE = 64
"""Below the limit, closed sockets are not searched for until this many sockets are tracked."""


class FairConnectionLimit:
    """Keeps the total number of open connections of all clients at or below `limit`.

    When a new connection would exceed the limit, the client with the most connections loses its oldest
    connection. A client that leaves many connections open therefore displaces only its own.

    `close` ends a displaced connection. By default, its socket is shut down.
    """

    def __init__(
        self,
        limit: int,
        *,
        preferred: Container[str] = (),
        close: Callable[[socket.socket], None] | None = None,
    ) -> None:
        self._close = close or shut_down
        self._limit = limit
        self._preferred = preferred
        self._size = 0
        self._scan_size = MIN_SCAN_SIZE
        self._by_owner: dict[str, dict[Hashable, socket.socket]] = {}

    def add(self, owner: str, key: Hashable, sock: socket.socket) -> None:
        """Track a new connection, and close another one if the limit is reached.

        Args:
            owner: Identifies the client that the connection counts against.
            key: Identifies the connection among those of the same client.
        """
        if self._size >= min(self._limit, self._scan_size):
            self._forget_closed()
        if self._size >= self._limit:
            self._close_one()
        connections = self._by_owner.setdefault(owner, {})
        self._size += key not in connections
        connections[key] = sock

    def pop(self, owner: str, key: Hashable) -> socket.socket | None:
        """Stop tracking a connection, and return its socket, or None if it is not tracked."""
        connections = self._by_owner.get(owner, {})
        sock = connections.pop(key, None)
        if sock is not None:
            self._size -= 1
            if not connections:
                del self._by_owner[owner]
        return sock

    def __len__(self) -> int:
        return self._size

    def sockets(self) -> list[socket.socket]:
        """Return the sockets of all open connections."""
        self._forget_closed()
        return [sock for connections in self._by_owner.values() for sock in connections.values()]

    def close_all(self, owner: str) -> None:
        """Close all connections of the client that `owner` identifies."""
        for sock in self._by_owner.get(owner, {}).values():
            self._close(sock)

    def _forget_closed(self) -> None:
        """Stop tracking the sockets that have been closed.

        Scanning for them on demand avoids the cost of watching each connection. The next scan is due when
        the number of sockets has doubled, so the cost per connection is constant.
        """
        for owner, connections in tuple(self._by_owner.items()):
            for key in [key for key, sock in connections.items() if sock.fileno() < 0]:
                self.pop(owner, key)
        self._scan_size = max(2 * self._size, MIN_SCAN_SIZE)

    def _weight(self, owner: str) -> int:
        return len(self._by_owner[owner]) - PREFERRED_CONNECTIONS * (owner in self._preferred)

    def _close_one(self) -> None:
        owner = max(self._by_owner, key=self._weight)
        sock = self.pop(owner, next(iter(self._by_owner[owner])))
        if sock is not None:
            self._close(sock)


class ConnectionHandlers:
    """Lets a `FairConnectionLimit` cancel the handler of a displaced connection.

    A relay needs this, because it does not notice that one socket was shut down while it waits for the other.
    """

    def __init__(self) -> None:
        self._canceled: dict[socket.socket, asyncio.Event] = {}

    async def run(self, sock: socket.socket, handler: Coroutine[Any, Any, None]) -> None:
        """Run a connection's handler until it returns or is canceled, and then close the socket."""
        self._canceled[sock] = asyncio.Event()
        try:
            await run_until_event(self._canceled[sock], handler)
        finally:
            del self._canceled[sock]
            sock.close()

    def cancel(self, sock: socket.socket) -> None:
        """Cancel the handler of a connection, if it is still running."""
        if canceled := self._canceled.get(sock):
            canceled.set()


def shut_down(sock: socket.socket) -> None:
    """Shut down a socket that belongs to an event loop."""
    try:
        # The event loop sees the end of the stream and closes the socket itself.
        sock.shutdown(socket.SHUT_RDWR)
    except OSError:
        return  # The connection was already closed.


def network_of(address: str) -> str:
    """Return a key that identifies a machine by its IPv4 address or its IPv6 /64 network."""
    if ":" not in address:
        return address
    found = ipaddress.IPv6Address(address)
    return str(found.ipv4_mapped or int(found) >> 64)
