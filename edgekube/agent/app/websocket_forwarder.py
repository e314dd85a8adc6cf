"""Forward local ports to the server through WebSockets, for `--server wss://...`.

The agent, its helper programs and the `kubernetes` Service all connect to these ports, so none of them needs
to support proxies. The forwarder has its own thread, because the node needs it before the agent's event loop
starts, and because a download must not block that loop.

The certificate of the outer TLS connection is not verified. The TLS connection inside it authenticates both
ends, and this way a wrong clock or a firewall that inspects TLS cannot keep a node offline.
"""

import asyncio
import base64
import os
import socket
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from http import HTTPStatus
from pathlib import Path
from urllib.parse import urlsplit

from wsproto import ConnectionType
from wsproto.events import RejectConnection, Request

from edgekube.agent.network.relays.relay import serve_tcp
from edgekube.api.edge.reserved_ports import FORWARDED_API, FORWARDED_BROKER, FORWARDING_SECONDS
from edgekube.config.listeners import listen_on
from edgekube.host.network.netlink.socket_owner import peer_user
from edgekube.host.runtime.registry.http_proxy import ProxySettings
from edgekube.lib.aio import abort, race, wait_until_readable
from edgekube.lib.filesystem.checked import DamagedFile, read_checked_mirror
from edgekube.lib.health_checks import keep_reporting
from edgekube.lib.libc import TCP_NOTSENT_LOWAT
from edgekube.lib.net.connection_limit import ConnectionHandlers, FairConnectionLimit
from edgekube.lib.net.hosts import is_loopback
from edgekube.lib.net.http1 import ClientConnection
from edgekube.lib.net.tls import unverified_context
from edgekube.lib.problems import Problem, Problems
from edgekube.lib.supervisor import Component, supervise
from edgekube.lib.tasks import time_limit
from edgekube.lib.time_budget import TimeBudget
from edgekube.protocol.mqtt import PROBE_TIMEOUT_SECONDS
from edgekube.protocol.websocket import API, BROKER, NO_PROOF, PROOF_HEADER, WebSocket

REASON = "WebSocketFailing"
BUFFER_BYTES = 64 << 10
"""The limit on each queue of unsent data. With long queues, a client takes a slow uplink for a dead one."""
MAX_CLIENTS = 64
"""The limit on connections for each listening socket. The local users or the pods share it fairly."""
REPORT_DELAY_SECONDS = 15.0
REMEDIES: Mapping[int, str] = {
    HTTPStatus.UPGRADE_REQUIRED: "It must use HTTP/1.1, and pass on the headers Upgrade and Connection",
    HTTPStatus.PRECONDITION_REQUIRED: (
        "It must add the client's address to X-Forwarded-For, and pass on the header Edgekube-Node"
    ),
    HTTPStatus.BAD_GATEWAY: "The server must be running, and websocket-proxies must list the reverse proxy",
}


@contextmanager
def forwarding_for_join(url: str, problems: Problems, *, certificate: Path) -> Iterator[None]:
    """Forward the API port before the agent's event loop starts, and report each failure at once."""
    forwarder = WebSocketForwarder(url, os.environ, report=partial(problems.update, REASON))
    with forwarder.forwarding("127.0.0.1", {FORWARDED_API: API}, certificate=certificate):
        yield
    problems.update(REASON, ())


async def keep_forwarding(
    url: str, *, certificate: Path, address_for_pods: str, is_connected: Callable[[], bool]
) -> None:
    """Forward all ports until canceled. While the node is offline, report why the last attempt failed."""
    # The connection can also fail inside a WebSocket that has opened.
    unexplained = [Problem(reason=REASON, message=f"The agent has no connection to the server at {url}.")]
    latest: Sequence[Problem] = unexplained

    def record(found: Sequence[Problem]) -> None:
        nonlocal latest
        latest = found or unexplained

    forwarder = WebSocketForwarder(url, os.environ, report=record)
    with (
        forwarder.forwarding(
            "127.0.0.1", {FORWARDED_API: API, FORWARDED_BROKER: BROKER}, certificate=certificate
        ),
        forwarder.forwarding(address_for_pods, {FORWARDED_API: API}),
    ):
        await keep_reporting(lambda: () if is_connected() else latest, grace_seconds=REPORT_DELAY_SECONDS)


def _owner_of(client: socket.socket) -> str:
    """Identify a local client by its user, because it can choose its address, and a pod by its address."""
    if (user := peer_user(client)) is not None:
        return f"user {user}"
    address: str = client.getpeername()[0]
    return "" if is_loopback(address) else address


def _proof_for(client: socket.socket, certificate: Path | None) -> bytes:
    """Return the node's proof of membership, or b"". Other users must not use up the node's connections."""
    if certificate and peer_user(client) == os.geteuid():
        with suppress(OSError, DamagedFile):
            return base64.b64encode(read_checked_mirror(certificate))
    return b""


class WebSocketForwarder:
    """Opens a new WebSocket for each local connection.

    Args:
        url: The value of `--server`.
        environment: The environment variables, which may select an HTTP proxy.
        report: Is called from the forwarder's thread after each attempt, with its problem or with none.
    """

    def __init__(
        self, url: str, environment: Mapping[str, str], *, report: Callable[[Sequence[Problem]], None]
    ) -> None:
        self._url = urlsplit(url)
        self._environment = environment
        self._report = report
        self._context = unverified_context()

    @contextmanager
    def forwarding(
        self, address: str, targets: Mapping[int, str], *, certificate: Path | None = None
    ) -> Iterator[None]:
        """Forward each port of a local address to its target, for the duration of the block.

        Args:
            certificate: The file with the node's API client certificate, or None to send no proof.

        Raises:
            OSError: A port is in use.
        """
        with ExitStack() as stack:
            components = []
            for port, target in targets.items():
                (listener,) = listen_on((address,), port)
                listener.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, BUFFER_BYTES)
                work = partial(self._serve, stack.enter_context(listener), target, certificate=certificate)
                components.append(Component(f"websocket-{target}", work))
            stop, stopped = map(stack.enter_context, socket.socketpair())
            serve = race(supervise(*components), wait_until_readable(stopped))
            thread = threading.Thread(target=asyncio.run, args=(serve,), name="websocket", daemon=True)
            thread.start()
            stack.callback(thread.join)
            stack.callback(stop.shutdown, socket.SHUT_WR)
            yield

    async def _serve(self, listener: socket.socket, target: str, *, certificate: Path | None) -> None:
        budget = TimeBudget()
        handlers = ConnectionHandlers()
        limit = FairConnectionLimit(MAX_CLIENTS, close=handlers.cancel)

        async def forward(client: socket.socket) -> None:
            limit.add(_owner_of(client), client, client)
            proof = _proof_for(client, certificate)
            await handlers.run(client, self._forward(target, client, proof=proof, budget=budget))

        # The extra connection is the one that displaces another.
        await serve_tcp(listener, forward, max_clients=MAX_CLIENTS + 1)

    async def _forward(self, target: str, client: socket.socket, *, proof: bytes, budget: TimeBudget) -> None:
        with ExitStack() as stack:
            try:
                websocket = await self._open(target, stack, proof=proof)
            except ConnectionError as error:
                self._report([Problem(reason=REASON, message=str(error))])
            else:
                self._report([])
                await websocket.carry(client, budget)
                return
        # `failover.probe` sends nothing, and would take a closed connection for the broker's response.
        with suppress(TimeoutError):
            async with time_limit(2 * PROBE_TIMEOUT_SECONDS + FORWARDING_SECONDS):
                if not await asyncio.get_running_loop().sock_recv(client, 1):
                    await asyncio.Future()

    async def _open(self, target: str, stack: ExitStack, *, proof: bytes) -> WebSocket:
        """Open a WebSocket that `stack` closes. Raise ConnectionError with a message for the user."""
        host = self._url.hostname or ""
        port = self._url.port or 443
        try:
            proxy = ProxySettings.from_environment(self._environment).proxy_for(host, port, secure=True)
        except ValueError as error:
            raise ConnectionError(str(error)) from None
        try:
            async with time_limit(FORWARDING_SECONDS):
                if proxy:
                    connection = await proxy.tunnel(host, port, context=self._context)
                else:
                    streams = await asyncio.open_connection(host, port, ssl=self._context)
                    connection = ClientConnection(*streams)
                # The stack must refer to the writer, which warns if it is dropped while it is open.
                stack.callback(lambda: abort(connection.writer.transport))
                connection.writer.transport.set_write_buffer_limits(BUFFER_BYTES)
                outer = connection.writer.get_extra_info("socket")
                outer.setsockopt(socket.IPPROTO_TCP, TCP_NOTSENT_LOWAT, BUFFER_BYTES)
                return await self._upgrade(connection, target, proof=proof)
        except OSError as error:
            route = f"through the proxy {proxy.host} port {proxy.port}" if proxy else "without a proxy"
            cause = str(error) or "no response"
            raise ConnectionError(f"Cannot connect to {self._url.geturl()} {route}: {cause}") from error

    async def _upgrade(self, connection: ClientConnection, target: str, *, proof: bytes) -> WebSocket:
        async def write(data: bytes) -> None:
            connection.writer.write(data)
            await connection.writer.drain()

        websocket = WebSocket(ConnectionType.CLIENT, read=connection.reader.read, write=write)
        path = f"{self._url.path.rstrip('/')}/{target}"
        headers = [(PROOF_HEADER, proof or NO_PROOF)]
        await websocket.send(Request(self._url.netloc, path, extra_headers=headers))
        if isinstance(response := await websocket.receive(), RejectConnection):
            status = response.status_code
            remedy = REMEDIES.get(status, "It must forward this URL to a running server's websocket-port")
            raise ConnectionError(f"the reverse proxy responded with HTTP {status}. {remedy}")
        return websocket
