"""Relay the WebSockets of nodes to this server's API server and MQTT broker.

A reverse proxy ends the outer TLS, and passes each WebSocket on over plain HTTP. The relay cannot read the
node's own TLS inside it, so authentication and revocation work as they do for a direct connection.

Each client gets its own source address in `RELAYED_CIDR`. All limits per address, including those in the
kernel, therefore apply to each client separately, and no client appears to be on the LAN.

A request with a proof of membership counts only against the limits of its own node. All other clients share
the remaining limits, so they cannot displace a node's connection.
"""

import asyncio
import base64
import hmac
import os
import re
import socket
from collections.abc import Callable, Container, Mapping, MutableMapping, MutableSet, Sequence
from contextlib import ExitStack, suppress
from functools import partial
from http import HTTPStatus
from ipaddress import ip_address, ip_network
from weakref import WeakValueDictionary

from wsproto import ConnectionType
from wsproto.events import AcceptConnection, RejectConnection, Request

from edgekube.config.listeners import listen_on
from edgekube.config.options import ServerOptions
from edgekube.config.websocket import RELAYED_CIDR
from edgekube.lib import pki
from edgekube.lib.libc import TCP_NOTSENT_LOWAT
from edgekube.lib.net.connection_limit import ConnectionHandlers, FairConnectionLimit, network_of
from edgekube.lib.net.hosts import local_address
from edgekube.lib.tasks import TaskGroup, time_limit
from edgekube.lib.time_budget import TimeBudget
from edgekube.protocol.websocket import (
    API,
    BROKER,
    NO_PROOF,
    PROOF_HEADER,
    READ_BYTES,
    NotWebSocket,
    WebSocket,
)

MAX_PENDING = 256
"""The limit on connections without a proof in each stage. Those to the broker never leave their stage."""
MAX_ADMITTED = 4096
"""The limit on API connections without a proof. The API server closes its own unauthenticated ones."""
MAX_PER_NODE = 32
"""The limit on one node's connections to each target."""
MAX_PROOF_BYTES = 2048
REQUEST_TIMEOUT_SECONDS = 10.0
STALL_SECONDS = 120.0
"""The time after which the kernel drops a client that reads nothing, and frees the data that waits for it."""
UPSTREAM_BUFFER_BYTES = 128 << 10
"""The receive buffer for a target's data. The kernel would let it grow to several megabytes."""
LINGER_SECONDS = 60.0
ACCEPT_RETRY_SECONDS = 0.2
UPGRADE_REQUIRED = b"HTTP/1.1 426 Upgrade Required\r\nConnection: close\r\nContent-Length: 0\r\n\r\n"


async def serve(
    options: ServerOptions,
    clients: MutableMapping[tuple[str, int], str],
    *,
    node_sources: MutableSet[tuple[str, int]],
    identify: Callable[[bytes], str],
) -> None:
    """Run a server's relay until canceled. Raise OSError if its port is in use."""
    targets = {API: (local_address(options.bind), options.port), BROKER: ("127.0.0.1", options.broker_port)}
    proxies = tuple(filter(None, options.websocket_proxies.split(",")))
    relay = WebSocketRelay(
        targets, proxies=proxies, clients=clients, node_sources=node_sources, identify=identify
    )
    await relay.run(listen_on(options.bind, options.websocket_port))


def proven_node(proof: bytes, authorities: Sequence[pki.KeyPair], *, nodes: Container[str]) -> str:
    """Return the board identity in a proof of membership, or "" if the proof is invalid.

    The certificate's dates are ignored, because a node also needs a connection to renew it.

    Args:
        authorities: The accepted CAs of API clients. They put a UID only into the certificates of nodes.
        nodes: The board identities of the registered nodes.
    """
    try:
        certificate = base64.b64decode(proof)
    except ValueError:
        return ""
    if not any(pki.is_intact_certificate(certificate, each.certificate) for each in authorities):
        return ""
    identity = pki.user_uid(certificate)
    return identity if identity in nodes else ""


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


def _header(request: Request, name: bytes) -> bytes:
    return b",".join(value for each, value in request.extra_headers if each == name)


class WebSocketRelay:
    """Accepts WebSockets from reverse proxies.

    Args:
        targets: The local IPv4 address and port for each name that a client can request.
        proxies: The CIDRs of the reverse proxies. Connections from other addresses are closed.
        clients: Receives the client's real address for the source address and port of each API connection.
        node_sources: Receives the source address and port of each API connection that has a valid proof.
        identify: Returns the node that a proof of membership belongs to, or "".
    """

    def __init__(
        self,
        targets: Mapping[str, tuple[str, int]],
        *,
        proxies: Sequence[str],
        clients: MutableMapping[tuple[str, int], str],
        node_sources: MutableSet[tuple[str, int]],
        identify: Callable[[bytes], str],
    ) -> None:
        self._targets = targets
        self._proxies = proxies
        self._clients = clients
        self._node_sources = node_sources
        self._identify = identify
        self._key = os.urandom(16)
        self._budget = TimeBudget()
        self._handlers = ConnectionHandlers()
        self._new_limit = partial(FairConnectionLimit, close=self._handlers.cancel)
        # A client cannot stay in this stage, because a reverse proxy passes on only complete request headers.
        self._before_request = self._new_limit(MAX_PENDING)
        self._pending = {each: self._new_limit(MAX_PENDING) for each in targets}
        self._admitted = self._new_limit(MAX_ADMITTED)
        self._closing = self._new_limit(MAX_PENDING)
        self._of_nodes: WeakValueDictionary[tuple[str, str], FairConnectionLimit] = WeakValueDictionary()
        """The limit for each node and target. It exists for as long as a connection's handler uses it."""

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
            sock.setsockopt(socket.IPPROTO_TCP, TCP_NOTSENT_LOWAT, READ_BYTES)
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, int(STALL_SECONDS * 1000))
            self._before_request.add("", sock, sock)
            async with time_limit(REQUEST_TIMEOUT_SECONDS):
                try:
                    request = await websocket.receive()
                except NotWebSocket:
                    await loop.sock_sendall(sock, UPGRADE_REQUIRED)
                    return
            self._before_request.pop("", sock)
            assert isinstance(request, Request)
            client = client_address(_header(request, b"x-forwarded-for").decode("latin-1"), self._proxies)
            proof = _header(request, PROOF_HEADER)[:MAX_PROOF_BYTES]
            target = request.target.rpartition("/")[2]
            del request  # Parsed headers take many times their size.
            if target not in self._targets:
                await websocket.send(RejectConnection(HTTPStatus.NOT_FOUND))
            elif not client or not proof:
                # Such a proxy must not appear to work. It would pass on forged addresses, or limit the
                # cluster to MAX_PENDING nodes.
                await websocket.send(RejectConnection(HTTPStatus.PRECONDITION_REQUIRED))
            else:
                node = "" if proof == NO_PROOF else self._identify(proof)
                await self._relay(websocket, sock, target=target, client=client, node=node)

    async def _relay(
        self, websocket: WebSocket, sock: socket.socket, *, target: str, client: str, node: str
    ) -> None:
        owner = network_of(client)
        if node:
            limit = self._of_nodes.setdefault((node, target), self._new_limit(MAX_PER_NODE))
        else:
            limit = self._pending[target]
        limit.add(owner, sock, sock)
        with socket.socket() as upstream, ExitStack() as stack:
            upstream.settimeout(0)
            upstream.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, UPSTREAM_BUFFER_BYTES)
            upstream.setsockopt(socket.IPPROTO_TCP, TCP_NOTSENT_LOWAT, READ_BYTES)
            upstream.bind((self._source_address(owner, node), 0))
            source = upstream.getsockname()
            if target == API:
                self._clients[source] = client
                stack.callback(self._clients.pop, source)
                if node:
                    self._node_sources.add(source)
                    stack.callback(self._node_sources.discard, source)
            async with time_limit(REQUEST_TIMEOUT_SECONDS):
                await asyncio.get_running_loop().sock_connect(upstream, self._targets[target])
            if self._pending[API].pop(owner, sock):
                self._admitted.add(owner, sock, sock)
            await websocket.send(AcceptConnection())
            await websocket.carry(upstream, self._budget)
        if not node:
            self._closing.add(owner, sock, sock)
        await self._linger(sock)

    async def _linger(self, sock: socket.socket) -> None:
        """Wait until the client closes. Its next heartbeat would otherwise reset a slow download's end."""
        async with time_limit(LINGER_SECONDS):
            while await asyncio.get_running_loop().sock_recv(sock, READ_BYTES):  # noqa: ASYNC110 - paces a flood
                await asyncio.sleep(ACCEPT_RETRY_SECONDS)

    def _source_address(self, owner: str, node: str) -> str:
        """Return the source address for a node, or for the network `owner` if the client has no proof.

        Nodes have their own half of the CIDR. The secret key keeps a client from choosing another's address.
        """
        for_others, for_nodes = RELAYED_CIDR.subnets()
        cidr = for_nodes if node else for_others
        number = int.from_bytes(hmac.digest(self._key, (node or owner).encode(), "sha256"))
        return str(cidr[number % (cidr.num_addresses - 1)])
