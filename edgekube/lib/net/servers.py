"""Starts TCP and Unix servers that leave nothing behind if the caller is canceled.

asyncio's own functions suspend once after they have started to listen. A cancellation at that moment loses
the server, which then keeps its port. If the caller closes the socket, the event loop still watches its
descriptor number, and never reports data for the next socket that gets this number.
"""

import asyncio
import socket
from collections.abc import Awaitable, Callable, Sequence
from pathlib import Path

ConnectionHandler = Callable[[asyncio.StreamReader, asyncio.StreamWriter], Awaitable[None] | None]

READ_LIMIT_BYTES = 1 << 16


async def start_server(
    handle: ConnectionHandler, hosts: str | Sequence[str], *, port: int, limit: int = READ_LIMIT_BYTES
) -> asyncio.Server:
    """Listen on a TCP port, or raise OSError. `limit` is the longest line that a reader accepts, in bytes."""
    return await _serving(await asyncio.start_server(handle, hosts, port, limit=limit, start_serving=False))


async def start_socket_server(handle: ConnectionHandler, listener: socket.socket) -> asyncio.Server:
    """Accept the connections of a bound TCP socket. Closing the server closes the socket."""
    return await _serving(await asyncio.start_server(handle, sock=listener, start_serving=False))


async def start_unix_server(handle: ConnectionHandler, path: Path) -> asyncio.Server:
    """Listen on a Unix socket, or raise OSError."""
    return await _serving(await asyncio.start_unix_server(handle, path, start_serving=False))


async def _serving(server: asyncio.Server) -> asyncio.Server:
    try:
        await server.start_serving()
    except BaseException:
        server.close()
        raise
    return server
