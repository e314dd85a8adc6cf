"""Accepts connections on listening sockets, and limits the number of concurrent TLS handshakes.

A handshake costs milliseconds of CPU time, and an unauthenticated client chooses when it happens. A
connection therefore waits in three stages before its handshake starts:

1. It waits until the client's ClientHello message has arrived.
2. It waits until its client address has fewer than `HANDSHAKES_PER_ADDRESS` handshakes in progress.
3. It waits in a queue that all client addresses share.

A connection leaves the shared queue before its handshake starts. A stalled client therefore delays only the
connections from its own address.
"""

import asyncio
import logging
import socket
import ssl
from collections.abc import Callable, Sequence
from functools import partial
from weakref import WeakValueDictionary

from edgekube.apiserver.serving.connection_limits import ConnectionLimits
from edgekube.lib.aio import wait_until_readable
from edgekube.lib.tasks import TaskGroup, time_limit

log = logging.getLogger(__name__)

HANDSHAKES_PER_ADDRESS = 8
"""The number of handshakes that one client address can have in progress."""
HANDSHAKE_TIMEOUT_SECONDS = 10.0
"""The limit on the wait for a handshake to start, and also on the handshake itself."""
TLS_RECORD_HEADER_BYTES = 5
"""A record starts with its type (1 byte), version (2 bytes) and length (2 bytes). See RFC 8446, 5.1."""
TLS_HANDSHAKE_RECORD = b"\x16"
MAX_TLS_RECORD_BYTES = 16 * 1024
ACCEPT_BATCH = 4
"""The number of connections that are accepted before the waiting handshakes may start."""
ACCEPT_RETRY_SECONDS = 0.2
"""The pause after `accept` fails, for example because the process has no free file descriptors."""


class Listener:
    """Accepts connections and passes each of them to a new asyncio protocol object.

    Each connection counts against the connection limits in `limits` before its TLS handshake starts.
    """

    def __init__(self, protocols: Callable[[], asyncio.Protocol], limits: ConnectionLimits) -> None:
        self._protocols = protocols
        self._limits = limits
        self._slots: WeakValueDictionary[str, asyncio.Semaphore] = WeakValueDictionary()
        """The handshake slots of each client address that has a handshake waiting or in progress."""
        self._starting = asyncio.Lock()

    async def run(self, sockets: Sequence[socket.socket], context: ssl.SSLContext | None) -> None:
        """Accept connections until canceled, then close `sockets`. TLS is used unless `context` is None."""
        try:
            async with TaskGroup() as group:
                for sock in sockets:
                    sock.settimeout(0)
                    group.create_task(self._accept_all(sock, context, group=group))
        finally:
            for sock in sockets:
                sock.close()

    async def _accept_all(
        self, listening: socket.socket, context: ssl.SSLContext | None, *, group: TaskGroup
    ) -> None:
        while True:
            # If the CPU cannot keep up, a burst waits in the kernel's backlog instead of exceeding `limits`.
            await self._wait_in_line()
            try:
                for _ in range(ACCEPT_BATCH):
                    sock, peer = listening.accept()
                    sock.settimeout(0)
                    owner = self._limits.accepted(sock, peer)
                    task = group.create_task(self._admit(sock, context, owner=owner))
                    task.add_done_callback(partial(_close_if_canceled, sock))
            except (BlockingIOError, ConnectionAbortedError):
                await wait_until_readable(listening)
            except OSError as error:
                log.warning("cannot accept connections, retrying: %s", error.strerror)
                await asyncio.sleep(ACCEPT_RETRY_SECONDS)

    async def _wait_in_line(self) -> None:
        """Wait in a queue that lets at most one caller continue per event loop iteration.

        This paces both the accepting of connections and the start of TLS handshakes.
        """
        async with self._starting:
            await asyncio.sleep(0)

    async def _admit(self, sock: socket.socket, context: ssl.SSLContext | None, *, owner: str) -> None:
        """Wait until the limits on TLS handshakes allow another one, and then set up the connection.

        The socket is closed if the wait takes too long. `owner` is the client address or network that the
        handshake counts against. If `context` is None, the connection does not use TLS and does not wait.
        """
        if context is None:
            await self._connect(sock, None)
            return
        try:
            async with time_limit(HANDSHAKE_TIMEOUT_SECONDS) as waiting:
                await _wait_for_client_hello(sock)
                async with self._slots.setdefault(owner, asyncio.Semaphore(HANDSHAKES_PER_ADDRESS)):
                    # This raises an error if the connection was reset or `limits` has shut it down.
                    sock.send(b"")
                    await self._wait_in_line()
                    waiting.reschedule(None)
                    await self._connect(sock, context)
        except OSError as error:
            log.debug("TLS handshake did not start: %r", error)
            sock.close()

    async def _connect(self, sock: socket.socket, context: ssl.SSLContext | None) -> None:
        """Create an asyncio transport and protocol for an accepted socket.

        If `context` is not None, this performs the TLS handshake. A failure is logged at debug level.
        """
        timeout = None if context is None else HANDSHAKE_TIMEOUT_SECONDS
        try:
            await asyncio.get_running_loop().connect_accepted_socket(
                self._protocols, sock, ssl=context, ssl_handshake_timeout=timeout
            )
        except OSError as error:
            # Any host can cause a TLS error or a timeout, so this must not fill the log.
            log.debug("TLS handshake failed: %s", error)
            # The traceback is part of a reference cycle that would keep the TLS buffers in memory.
            error.__traceback__ = None
            if context is None:
                sock.close()


def _close_if_canceled(sock: socket.socket, handshake: asyncio.Task[None]) -> None:
    """Close a connection's socket if its TLS handshake task was canceled.

    The task may have been canceled before an asyncio transport took ownership of the socket.
    """
    if handshake.cancelled():
        sock.close()


async def _wait_for_client_hello(sock: socket.socket) -> None:
    """Wait until the kernel has the first TLS record, or until it is clear that none will arrive."""
    header = await _peek(sock, TLS_RECORD_HEADER_BYTES)
    if header.startswith(TLS_HANDSHAKE_RECORD):
        length = min(int.from_bytes(header[3:], "big"), MAX_TLS_RECORD_BYTES)
        await _peek(sock, TLS_RECORD_HEADER_BYTES + length)


async def _peek(sock: socket.socket, count: int) -> bytes:
    """Wait for `count` bytes and return them without consuming them. Return fewer if the stream ends."""
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVLOWAT, count)
    await wait_until_readable(sock)
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVLOWAT, 1)
    return sock.recv(count, socket.MSG_PEEK)
