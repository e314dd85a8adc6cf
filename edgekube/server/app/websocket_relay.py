"""Relay the WebSockets of nodes to this server's API server and MQTT broker.

A reverse proxy ends the outer TLS, and passes each WebSocket on over plain HTTP. The relay cannot read the
node's own TLS inside it, so authentication and revocation work as they do for a direct connection.

Each client gets its own source address in `RELAYED_CIDR`. All limits per address, including those in the
kernel, therefore apply to each client separately, and no client appears to be on the LAN.
"""

import asyncio
import hmac
import itertools
import os
import re
import socket
from collections.abc import Mapping, MutableMapping, Sequence
from contextlib import ExitStack, suppress
from functools import partial
from http import HTTPStatus
from ipaddress import ip_address, ip_network

from wsproto import ConnectionType
from wsproto.events import AcceptConnection, RejectConnection, Request

from edgekube.config.listeners import listen_on
from edgekube.config.options import ServerOptions
from edgekube.config.websocket import RELAYED_CIDR
from edgekube.lib.net.connection_limit import ConnectionHandlers, FairConnectionLimit, network_of
from edgekube.lib.net.hosts import local_address
from edgekube.lib.tasks import TaskGroup, time_limit
from edgekube.lib.time_budget import TimeBudget
from edgekube.protocol.websocket import API, BROKER, READ_BYTES, NotWebSocket, WebSocket

MAX_PENDING = 256
"""The limit on connections that have sent no request yet, or that the broker has not authenticated yet."""
MAX_ADMITTED = 4096
"""The limit on each target's other connections. The API server closes its own unauthenticated ones."""
AUTHENTICATED_READS = 8
"""The number of reads from the broker that prove that it has accepted a client's certificate.

Any other client receives only a retry request, the broker's part of the TLS handshake, and an alert.
"""
REQUEST_TIMEOUT_SECONDS = 10.0
STALL_SECONDS = 120.0
"""The time after which the kernel drops a client that reads nothing, and frees the data that waits for it."""
UPSTREAM_BUFFER_BYTES = 128 << 10
"""The receive buffer for a target's data. The kernel would let it grow to several megabytes."""
LINGER_SECONDS = 60.0
ACCEPT_RETRY_SECONDS = 0.2
UPGRADE_REQUIRED = b"HTTP/1.1 426 Upgrade Required\r\nConnection: close\r\nContent-Length: 0\r\n\r\n"


async def serve(options: ServerOptions, clients: MutableMapping[tuple[str, int], str]) -> None:
    """Run a server's relay until canceled. Raise OSError if its port is in use."""
    targets = {API: (local_address(options.bind), options.port), BROKER: ("127.0.0.1", options.broker_port)}
    proxies = tuple(filter(None, options.websocket_proxies.split(",")))
    relay = WebSocketRelay(targets, proxies=proxies, clients=clients)
    await relay.run(listen_on(options.bind, options.websocket_port))


def client_address(forwarded_for: str, proxies: Sequence[str]) -> str:
    """Return the client's address from an X-Forwarded-For header, or "" if it has none.

    Each proxy appends the address of its own peer. The last entry that is not in the CIDRs `proxies` is
    therefore the client, which may have forged all entries before it.
    """
    for entry in reversed(forwarded_for.split(",")):
        try:
            address = _plain_address(entry.strip())
        except ValueError:
            return ""
        if not _is_proxy(address, proxies):
            break
    return address


def _plain_address(text: str) -> str:
    if with_port := re.fullmatch(r"(\[.*\]|[\d.]+):\d+", text):
        text = with_port[1].strip("[]")
    return str(ip_address(text.removeprefix("::ffff:").partition("%")[0]))


def _is_proxy(address: str, proxies: Sequence[str]) -> bool:
    return any(ip_address(address) in ip_network(cidr) for cidr in proxies)


class WebSocketRelay:
    """Accepts WebSockets from reverse proxies.

    Args:
        targets: The local IPv4 address and port for each name that a client can request.
        proxies: The CIDRs of the reverse proxies. Connections from other addresses are closed.
        clients: Receives the client's real address for the source address and port of each API connection.
    """

    def __init__(
        self,
        targets: Mapping[str, tuple[str, int]],
        *,
        proxies: Sequence[str],
        clients: MutableMapping[tuple[str, int], str],
    ) -> None:
        self._targets = targets
        self._proxies = proxies
        self._clients = clients
        self._key = os.urandom(16)
        self._node_networks: dict[str, None] = {}
        self._budget = TimeBudget()
        self._handlers = ConnectionHandlers()
        limit = partial(FairConnectionLimit, close=self._handlers.cancel)
        self._pending = limit(MAX_PENDING, preferred=self._node_networks)
        self._admitted = {each: limit(MAX_ADMITTED, preferred=self._node_networks) for each in targets}
        self._closing = limit(MAX_PENDING, preferred=self._node_networks)

    async def run(self, listeners: Sequence[socket.socket]) -> None:
        """Serve non-blocking listening sockets until canceled, and then close them."""
        with ExitStack() as stack:
            async with TaskGroup() as group:
                for listener in listeners:
                    group.create_task(self._accept_all(stack.enter_context(listener), group))

    async def _accept_all(self, listener: socket.socket, group: TaskGroup) -> None:
        while True:
            try:
                sock, peer = await asyncio.get_running_loop().sock_accept(listener)
            except OSError:
                await asyncio.sleep(ACCEPT_RETRY_SECONDS)
                continue
            if _is_proxy(_plain_address(peer[0]), self._proxies):
                group.create_task(self._handlers.run(sock, self._serve(sock)))
            else:
                sock.close()
            await asyncio.sleep(0)

    async def _serve(self, sock: socket.socket) -> None:
        loop = asyncio.get_running_loop()
        websocket = WebSocket(
            ConnectionType.SERVER, read=partial(loop.sock_recv, sock), write=partial(loop.sock_sendall, sock)
        )
        # Any host can cause an error, so errors must not fill the log.
        with suppress(OSError):
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            # Unlike a small send buffer, this does not limit the data in flight to a distant proxy.
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NOTSENT_LOWAT, READ_BYTES)
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, int(STALL_SECONDS * 1000))
            self._pending.add("", sock, sock)
            async with time_limit(REQUEST_TIMEOUT_SECONDS):
                try:
                    request = await websocket.receive()
                except NotWebSocket:
                    await loop.sock_sendall(sock, UPGRADE_REQUIRED)
                    return
            self._pending.pop("", sock)
            assert isinstance(request, Request)
            header = b",".join(value for name, value in request.extra_headers if name == b"x-forwarded-for")
            client = client_address(header.decode("latin-1"), self._proxies)
            target = request.target.rpartition("/")[2]
            del request, header  # Parsed headers take many times their size.
            if target not in self._targets:
                await websocket.send(RejectConnection(HTTPStatus.NOT_FOUND))
            elif not client:
                # A proxy that adds no header would pass on forged ones, so it must not appear to work.
                await websocket.send(RejectConnection(HTTPStatus.PRECONDITION_REQUIRED))
            else:
                await self._relay(websocket, sock, target=target, client=client)
                await self._linger(sock, network_of(client))

    async def _relay(self, websocket: WebSocket, sock: socket.socket, *, target: str, client: str) -> None:
        owner = network_of(client)
        reads = itertools.count(1)

        def admit_if_authenticated() -> None:
            if not self._pending.pop(owner, sock):
                return
            if next(reads) < AUTHENTICATED_READS:
                # As the newest entry, a handshake must outlast a flood for only one more round trip.
                self._pending.add(owner, sock, sock)
            else:
                self._admitted[target].add(owner, sock, sock)
                self._node_networks[owner] = self._node_networks.pop(owner, None)
                if len(self._node_networks) > MAX_ADMITTED:
                    del self._node_networks[next(iter(self._node_networks))]

        self._pending.add(owner, sock, sock)
        with socket.socket() as upstream, ExitStack() as stack:
            upstream.settimeout(0)
            upstream.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, UPSTREAM_BUFFER_BYTES)
            upstream.setsockopt(socket.IPPROTO_TCP, socket.TCP_NOTSENT_LOWAT, READ_BYTES)
            upstream.bind((self._source_address(owner), 0))
            async with time_limit(REQUEST_TIMEOUT_SECONDS):
                await asyncio.get_running_loop().sock_connect(upstream, self._targets[target])
            if target == API and self._pending.pop(owner, sock):
                self._admitted[target].add(owner, sock, sock)
                self._clients[upstream.getsockname()] = client
                stack.callback(self._clients.pop, upstream.getsockname())
            await websocket.send(AcceptConnection())
            await websocket.carry(upstream, self._budget, on_read=admit_if_authenticated)

    async def _linger(self, sock: socket.socket, owner: str) -> None:
        """Wait until the client closes. Its next heartbeat would otherwise reset a slow download's end."""
        self._closing.add(owner, sock, sock)
        async with time_limit(LINGER_SECONDS):
            while await asyncio.get_running_loop().sock_recv(sock, READ_BYTES):  # noqa: ASYNC110 - paces a flood
                await asyncio.sleep(ACCEPT_RETRY_SECONDS)

    def _source_address(self, owner: str) -> str:
        """Return a client's source address. The secret key keeps an attacker from choosing a node's."""
        number = int.from_bytes(hmac.digest(self._key, owner.encode(), "sha256"))
        return str(RELAYED_CIDR[number % (RELAYED_CIDR.num_addresses - 1)])
