"""Serve the peer port on which servers call each other, and make calls to other servers."""

import asyncio
import math
import socket
import ssl
import time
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
from edgekube.lib.problems import Problem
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
SLOW_SECONDS = 30.0
"""The time for which a server counts as slow after such a wait has timed out."""
PROBE_SECONDS = 0.5
"""The time after which a server that has not accepted a TCP connection counts as off."""
OFF_SECONDS = 5.0
"""The time for which no write waits for a server that is off."""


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

    async def is_listening(self, server: ServerIdentity) -> bool:
        """Return whether a server's peer port is open. Its kernel responds even if its process is busy."""
        try:
            async with time_limit(PROBE_SECONDS):
                _, writer = await asyncio.open_connection(server.address, self._options.peer_port)
        except OSError:
            return False
        writer.close()
        return True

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
        self._off_until: dict[str, float] = {}
        """The time on the loop's clock until which each server counts as off, by name."""
        self._timeouts: dict[str, tuple[float, str]] = {}
        """When a wait for each server last timed out, and a namespace that had to wait, by name."""

    def names(self) -> list[str]:
        """Return the names of all other servers, including those that are offline."""
        return [each.name for each in self._election.others]

    async def call(self, name: str, method: str, *, argument: object, returns: type[T]) -> T:
        """Call a method on the named server, as `PeerService.call` does."""
        for server in self._election.others:
            if server.name == name:
                return await self._peers.call(server, method, argument=argument, returns=returns)
        raise StoreUnavailable(f"server {name} has left the cluster")

    async def wait_until_caught_up(self, namespace: str) -> None:
        """Wait until each other server has received all acknowledged writes, has failed or has timed out.

        Args:
            namespace: The namespace whose writes are waiting.
        """
        await gather(*(self._wait_for(server, namespace) for server in self._election.others))

    def find_slow_servers(self) -> list[Problem]:
        """Return a problem if writes have recently waited for a server that did not catch up in time."""
        oldest = asyncio.get_running_loop().time() - SLOW_SECONDS
        names = sorted(name for name, (at, _) in self._timeouts.items() if at >= oldest)
        if not names:
            return []
        namespaces = sorted({self._timeouts[name][1] for name in names})
        message = f"Writes in the namespace {' and '.join(namespaces)} wait for {' and '.join(names)}."
        return [Problem(reason="WritesWaitForServer", message=message)]

    async def _wait_for(self, server: ServerIdentity, namespace: str) -> None:
        if not await self._is_running(server):
            return
        now = asyncio.get_running_loop().time
        try:
            async with time_limit(CATCH_UP_SECONDS):
                await self._peers.call(server, CATCH_UP_METHOD, argument=None, returns=object)
        except TimeoutError:
            # Keeping the first namespace keeps the problem's message from changing.
            at, earlier = self._timeouts.get(server.name, (-math.inf, ""))
            self._timeouts[server.name] = (now(), earlier if now() - at < SLOW_SECONDS else namespace)
        except (StoreUnavailable, OSError):
            return  # The health checks report a server that fails.

    async def _is_running(self, server: ServerIdentity) -> bool:
        """Return whether a server holds its lease in etcd or is starting."""
        if server in self._election.alive:
            return True
        now = asyncio.get_running_loop().time
        if now() < self._off_until.get(server.name, -math.inf):
            return False
        is_listening = await self._peers.is_listening(server)
        if not is_listening:
            self._off_until[server.name] = now() + OFF_SECONDS
        return is_listening
