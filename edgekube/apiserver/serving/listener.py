"""Accepts connections on listening sockets, and limits the number of concurrent TLS handshakes."""

import asyncio
import logging
import socket
import ssl
from collections.abc import Callable, Sequence
from functools import partial

from edgekube.apiserver.serving.connection_limits import ConnectionLimits

log = logging.getLogger(__name__)

CONCURRENT_HANDSHAKES = 16
"""The number of handshake slots. While all are taken, new connections wait in the kernel's backlog."""
HANDSHAKE_SLOT_SECONDS = 0.025
"""A slower handshake continues without its slot. Otherwise a few silent clients could block all others."""
HANDSHAKE_TIMEOUT_SECONDS = 10.0
ACCEPT_RETRY_SECONDS = 0.2
"""The pause after `accept` fails, for example because the process has no free file descriptors."""


class Listener:
    """Accepts connections, counts them in `limits` before their handshake, and gives each one a protocol."""

    def __init__(self, protocols: Callable[[], asyncio.Protocol], limits: ConnectionLimits) -> None:
        self._protocols = protocols
        self._limits = limits
        self._slots = asyncio.Semaphore(CONCURRENT_HANDSHAKES)

    async def run(self, sockets: Sequence[socket.socket], context: ssl.SSLContext | None) -> None:
        """Accept connections until canceled, then close `sockets`. TLS is used unless `context` is None."""
        try:
            async with asyncio.TaskGroup() as group:
                for sock in sockets:
                    sock.settimeout(0)
                    group.create_task(self._accept_all(sock, context, group=group))
        finally:
            for sock in sockets:
                sock.close()

    async def _accept_all(
        self, listening: socket.socket, context: ssl.SSLContext | None, *, group: asyncio.TaskGroup
    ) -> None:
        while True:
            await self._slots.acquire()
            try:
                sock, peer = listening.accept()
            except (BlockingIOError, ConnectionAbortedError):
                self._slots.release()
                await _wait_until_readable(listening)
            except OSError as error:
                self._slots.release()
                log.warning("cannot accept connections, retrying: %s", error.strerror)
                await asyncio.sleep(ACCEPT_RETRY_SECONDS)
            else:
                sock.settimeout(0)
                self._limits.accepted(sock, peer)
                handshake = group.create_task(self._connect(sock, context))
                handshake.add_done_callback(partial(_close_if_canceled, sock))
                group.create_task(self._release_slot_after(handshake))

    async def _release_slot_after(self, handshake: asyncio.Task[None]) -> None:
        await asyncio.wait([handshake], timeout=HANDSHAKE_SLOT_SECONDS)
        self._slots.release()

    async def _connect(self, sock: socket.socket, context: ssl.SSLContext | None) -> None:
        """Perform the handshake. The connection then belongs to its protocol."""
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
    """Close the socket of a task that may have been canceled before it could create a transport."""
    if handshake.cancelled():
        sock.close()


async def _wait_until_readable(sock: socket.socket) -> None:
    loop = asyncio.get_running_loop()
    readable = asyncio.Event()
    loop.add_reader(sock, readable.set)
    try:
        await readable.wait()
    finally:
        loop.remove_reader(sock)


def listen_context(certificate: str, key: str, *, authority: str = "") -> ssl.SSLContext:
    """Return the TLS context of a server.

    Args:
        certificate: The path of the server's certificate chain in PEM format.
        key: The path of its private key.
        authority: The path of the CA that verifies optional client certificates. If it is empty, the
            server does not request a client certificate.
    """
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    context.load_cert_chain(certificate, key)
    if authority:
        context.load_verify_locations(authority)
        context.verify_mode = ssl.CERT_OPTIONAL
    return context
