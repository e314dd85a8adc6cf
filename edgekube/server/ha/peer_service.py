"""Serve the peer port on which servers call each other, and make calls to other servers."""

import asyncio
import socket
import ssl
import time
from contextlib import suppress
from dataclasses import replace
from typing import TypeVar

from edgekube.apiserver.base.user import User
from edgekube.apiserver.serving.connection_limits import ConnectionLimits
from edgekube.apiserver.store.base import StoreUnavailable
from edgekube.apiserver.store.etcd.election import Election, ServerIdentity
from edgekube.apiserver.store.peers import CONNECT_TIMEOUT_SECONDS, PeerConnection, PeerMethods, call_peer
from edgekube.config.listeners import listening_sockets
from edgekube.config.options import ServerOptions
from edgekube.config.paths import ServerPaths
from edgekube.lib.net import tcp_keepalive
from edgekube.lib.tasks import TaskGroup, gather, time_limit
from edgekube.server.ha.state import peer_tls

T = TypeVar("T")
CALL_TIMEOUT_SECONDS = 30.0
KEEPALIVE_TIMEOUT_SECONDS = 30
MAX_HANDSHAKES = 128
ACCEPT_RETRY_SECONDS = 0.1
CATCH_UP_METHOD = "catch-up"
CATCH_UP_SECONDS = 3.0
"""The longest wait for another server to receive writes. A faulty server must not stop them."""
NO_LEASE_CATCH_UP_SECONDS = 0.5
"""The same limit for a server without a lease in etcd. It is usually off, but it may be starting."""


class PeerService:
    """Makes remote calls to the other control plane servers, and accepts calls from them.

    A caller must authenticate with a server's TLS peer certificate.
    """

    def __init__(self, options: ServerOptions) -> None:
        self._options = options
        self._tls = peer_tls(ServerPaths(options.data_dir))
        self._limits = ConnectionLimits(MAX_HANDSHAKES)

    async def connect(self, server: ServerIdentity) -> PeerConnection:
        """Open a new connection to another control plane server's peer port.

        Raise StoreUnavailable if the connection fails.
        """
        return await PeerConnection.open((server.address, self._options.peer_port), self._tls.context())

    async def call(self, server: ServerIdentity, method: str, *, argument: object, returns: type[T]) -> T:
        """Call one method on a server and return the result.

        Args:
            server: The server to call.
            method: The name of the remote method.
            argument: The method's only argument.
            returns: The type into which the result is decoded.

        Raises:
            StoreUnavailable: The server did not respond.
        """
        endpoint = (server.address, self._options.peer_port)
        return await call_peer(
            endpoint,
            self._tls.context(),
            method=method,
            argument=argument,
            returns=returns,
            seconds=CALL_TIMEOUT_SECONDS,
        )

    def listen(self) -> socket.socket:
        """Open the peer port. Raise OSError if it is already in use."""
        options = self._options
        (listener,) = listening_sockets(
            replace(options, bind=(options.advertise,), port=options.peer_port, listen_fd=-1)
        )
        for option in tcp_keepalive.socket_options(KEEPALIVE_TIMEOUT_SECONDS):
            listener.setsockopt(*option)
        return listener

    async def run(self, methods: PeerMethods) -> None:
        """Handle other servers' remote calls to `methods` until canceled."""
        loop = asyncio.get_running_loop()
        loaded_mtime: int | None = None
        with self.listen() as listener:
            async with TaskGroup() as group:
                while True:
                    try:
                        accepted, peer = await loop.sock_accept(listener)
                    except OSError:
                        await asyncio.sleep(ACCEPT_RETRY_SECONDS)
                        continue
                    # Reload the certificate if it has changed, because it is renewed while the server runs.
                    if loaded_mtime != (loaded_mtime := self._tls.certificate.stat().st_mtime_ns):
                        context = self._tls.context(ssl.Purpose.CLIENT_AUTH)
                    self._limits.accepted(accepted, peer)
                    group.create_task(
                        self._serve(accepted, peer[0], context=context, methods=methods),
                        name=f"peer-{peer[0]}",
                    )

    async def _serve(
        self, accepted: socket.socket, host: str, *, context: ssl.SSLContext, methods: PeerMethods
    ) -> None:
        loop = asyncio.get_running_loop()
        reader = asyncio.StreamReader()
        try:
            accepted.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            transport, protocol = await loop.connect_accepted_socket(
                lambda: asyncio.StreamReaderProtocol(reader),
                accepted,
                ssl=context,
                ssl_handshake_timeout=CONNECT_TIMEOUT_SECONDS,
            )
        except OSError:
            accepted.close()
            return
        connection = PeerConnection(reader, asyncio.StreamWriter(transport, protocol, reader, loop))
        # TLS does not check the certificate's dates when a session is resumed. The timer uses the monotonic
        # clock, so that a jump of this server's clock does not disconnect it from the others.
        certificate = transport.get_extra_info("peercert")
        seconds = ssl.cert_time_to_seconds(certificate["notAfter"]) - time.time() if certificate else 0
        if seconds <= 0:
            connection.close()
            return
        self._limits.authenticated(transport, User(host))
        expiry = loop.call_later(seconds, connection.close)
        try:
            await connection.run(methods)
        finally:
            expiry.cancel()


class KnownServers:
    """Calls the other servers of the control plane by their names."""

    def __init__(self, election: Election, peers: PeerService) -> None:
        self._election = election
        self._peers = peers

    def names(self) -> list[str]:
        """Return the names of all other servers, including those that are offline."""
        return [each.name for each in self._election.others]

    async def call(self, name: str, method: str, *, argument: object, returns: type[T]) -> T:
        """Call a method on the named server, as `PeerService.call` does."""
        for server in self._election.others:
            if server.name == name:
                return await self._peers.call(server, method, argument=argument, returns=returns)
        raise StoreUnavailable(f"server {name} has left the cluster")

    async def wait_until_caught_up(self) -> None:
        """Wait until each other server has received all acknowledged writes, has failed or has timed out."""

        async def wait_for(server: ServerIdentity) -> None:
            seconds = CATCH_UP_SECONDS if server in self._election.alive else NO_LEASE_CATCH_UP_SECONDS
            with suppress(StoreUnavailable, TimeoutError, OSError):
                async with time_limit(seconds):
                    await self._peers.call(server, CATCH_UP_METHOD, argument=None, returns=object)

        await gather(*map(wait_for, self._election.others))
