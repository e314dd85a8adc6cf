"""Accepts the connections of listening sockets; each finishes its TLS handshake in a task of its own."""

import asyncio
import logging
import socket
import ssl
from collections.abc import Callable, Sequence
from functools import partial

from edgekube.apiserver.http1.connection_limits import ConnectionLimits
from edgekube.apiserver.http1.handshake import HandshakeQueue, accept_tls

log = logging.getLogger(__name__)

ACCEPTS_AT_ONCE = 16
"""Connections accepted before the event loop turns to others."""
PAUSE_SECONDS = 0.2
"""Seconds without accepting after the system refused a connection, e.g. for want of descriptors."""


class Listener:
    """Accepts connections until cancelled, and counts each from its first moment, before any handshake."""

    def __init__(self, protocols: Callable[[], asyncio.Protocol], limits: ConnectionLimits) -> None:
        self._protocols = protocols
        self._limits = limits
        self._handshakes = HandshakeQueue()

    async def run(self, sockets: Sequence[socket.socket], context: ssl.SSLContext | None) -> None:
        """Accept on all `sockets`, with TLS if there is a context; close them at the end."""
        try:
            async with asyncio.TaskGroup() as group:
                for sock in sockets:
                    group.create_task(self._accept(sock, context, group))
        finally:
            for sock in sockets:
                sock.close()

    async def _accept(
        self, listening: socket.socket, context: ssl.SSLContext | None, group: asyncio.TaskGroup
    ) -> None:
        loop, ready = asyncio.get_running_loop(), asyncio.Event()
        listening.settimeout(0)
        loop.add_reader(listening, ready.set)
        try:
            while True:
                await ready.wait()
                # A burst waits in the kernel: here it would displace itself from the strangers' connections.
                await self._handshakes.catch_up()
                ready.clear()
                try:
                    for _ in range(ACCEPTS_AT_ONCE):
                        sock, peer = listening.accept()
                        sock.settimeout(0)
                        owner = self._limits.accepted(sock, peer)
                        group.create_task(self._open(sock, context, owner))
                except (BlockingIOError, ConnectionAbortedError):
                    continue
                except OSError as error:
                    log.warning("cannot accept connections, they wait: %s", error.strerror)
                    loop.remove_reader(listening)
                    await asyncio.sleep(PAUSE_SECONDS)
                    loop.add_reader(listening, ready.set)
        finally:
            loop.remove_reader(listening)

    async def _open(self, sock: socket.socket, context: ssl.SSLContext | None, owner: str) -> None:
        """Finish the handshake; the connection then belongs to its protocol."""
        try:
            if context is None:
                await asyncio.get_running_loop().connect_accepted_socket(self._protocols, sock)
            else:
                enqueue = partial(self._handshakes.add, owner)
                await accept_tls(sock, self._protocols, context=context, enqueue=enqueue)
        except OSError as error:
            # ssl.SSLError and time-outs among them: strangers' doing, which is no news.
            log.debug("handshake: %s", error)
            error.__traceback__ = None  # Its frames hold the future that holds it.
            if context is None:
                sock.close()
