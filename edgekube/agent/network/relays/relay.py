"""Relay TCP connections and UDP datagrams from a listening socket to an upstream server."""

import asyncio
import contextlib
import logging
import socket
from collections.abc import AsyncIterator, Awaitable, Callable, Hashable, KeysView
from functools import partial
from typing import Any, Generic, TypeVar

from edgekube.lib.problems import EXPECTED
from edgekube.lib.supervisor import Component, LoopGroup
from edgekube.lib.tasks import TaskGroup, time_limit
from edgekube.lib.time_budget import TimeBudget

log = logging.getLogger(__name__)

K = TypeVar("K", bound=Hashable)

BUFFER_BYTES = 32 << 10
MAX_DATAGRAM_BYTES = 65535
UDP_IDLE_SECONDS = 60.0
"""A UDP client is forgotten when its upstream has sent nothing for this long."""
ACCEPT_RETRY_SECONDS = 1.0

Connect = Callable[[], Awaitable[socket.socket]]
"""A function that returns a connected, non-blocking socket to the upstream server, or raises OSError."""


class PortRelays(Generic[K]):
    """A changing set of listening sockets, each with a task that relays its clients.

    Args:
        connect: Opens the upstream socket for one client of the listener with the given key.
        max_clients: The number of clients that each listener serves at once.
    """

    def __init__(self, connect: Callable[[K], Awaitable[socket.socket]], *, max_clients: int) -> None:
        self._connect = connect
        self._max_clients = max_clients
        self._relays: dict[K, tuple[socket.socket, asyncio.Task[None]]] = {}
        self._group = LoopGroup()

    @contextlib.asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        """Allow relay tasks to run during the `async with` block, and close all listeners after it."""
        try:
            async with LoopGroup() as self._group:
                yield
        finally:
            for listener, _ in self._relays.values():
                listener.close()
            self._relays.clear()

    @property
    def ports(self) -> KeysView[K]:
        """The keys that identify the open listening sockets, as passed to `start`."""
        return self._relays.keys()

    def start(self, port: K, listener: socket.socket) -> None:
        """Take ownership of a listening TCP socket or a bound UDP socket, and relay its clients."""
        relay = relay_tcp if listener.type == socket.SOCK_STREAM else relay_udp
        work = partial(relay, listener, lambda: self._connect(port), max_clients=self._max_clients)
        self._relays[port] = (
            listener,
            self._group.start(Component(f"port-{listener.getsockname()[1]}", work)),
        )

    async def stop(self, port: K) -> None:
        """Close a listening socket and its relayed connections. Do nothing if it is not open."""
        if port in self._relays:
            listener, task = self._relays.pop(port)
            with listener:
                await self._group.stop(task)


async def connect_socket(
    upstream: socket.socket, address: tuple[str, int], *, timeout_seconds: float
) -> socket.socket:
    """Connect a new socket to an IP address and port, and return it.

    Args:
        upstream: An unconnected socket of the address's IP family. It is switched to non-blocking mode.

    Raises:
        OSError: The connection failed or timed out. The socket is closed.
    """
    with contextlib.ExitStack() as cleanup:
        cleanup.enter_context(upstream)
        upstream.setblocking(False)  # noqa: FBT003 - the parameter is positional-only
        async with time_limit(timeout_seconds):
            await asyncio.get_running_loop().sock_connect(upstream, address)
        cleanup.pop_all()
    return upstream


async def relay_tcp(listener: socket.socket, connect: Connect, *, max_clients: int) -> None:
    """Relay the connections of a listening socket until the task is canceled.

    Args:
        listener: A listening TCP socket. The caller closes it.
        connect: Opens the upstream connection for one client.
        max_clients: Further clients wait in the listener's backlog while this many are connected.
    """

    async def relay(client: socket.socket) -> None:
        with await connect() as upstream:
            async with TaskGroup() as directions:
                directions.create_task(_copy(client, upstream))
                directions.create_task(_copy(upstream, client))

    await serve_tcp(listener, relay, max_clients=max_clients)


async def serve_tcp(
    listener: socket.socket, handle: Callable[[socket.socket], Awaitable[None]], *, max_clients: int
) -> None:
    """Call `handle` for each connection, and then close it. `relay_tcp` describes the other arguments."""
    loop = asyncio.get_running_loop()
    listener.setblocking(False)  # noqa: FBT003 - the parameter is positional-only
    free_slots = asyncio.Semaphore(max_clients)

    async def serve(client: socket.socket) -> None:
        try:
            with client:
                await handle(client)
        except* OSError as errors:
            log.debug("a relayed connection failed: %s", errors.exceptions[0])
        finally:
            free_slots.release()

    async with TaskGroup() as group:
        while True:
            await free_slots.acquire()
            try:
                client, _ = await loop.sock_accept(listener)
            except OSError as error:
                log.warning("the TCP relay cannot accept a connection: %s", error, extra=EXPECTED)
                free_slots.release()
                await asyncio.sleep(ACCEPT_RETRY_SECONDS)
            else:
                group.create_task(serve(client))


async def _copy(source: socket.socket, target: socket.socket) -> None:
    loop = asyncio.get_running_loop()
    target.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    budget = TimeBudget()
    while data := await loop.sock_recv(source, BUFFER_BYTES):
        await loop.sock_sendall(target, data)
        # Neither call suspends while data keeps flowing, so let other tasks run.
        await budget.checkpoint()
    target.shutdown(socket.SHUT_WR)


async def relay_udp(listener: socket.socket, connect: Connect, *, max_clients: int) -> None:
    """Relay the datagrams of a bound socket, and the replies to them, until the task is canceled.

    Args:
        listener: A bound UDP socket. The caller closes it.
        connect: Opens the upstream socket for one client address.
        max_clients: When this many client addresses are known, a new one replaces the least recently active.
    """
    loop = asyncio.get_running_loop()
    listener.setblocking(False)  # noqa: FBT003 - the parameter is positional-only
    clients: dict[Any, tuple[socket.socket, asyncio.Task[None]]] = {}

    async def return_replies(client: Any, upstream: socket.socket) -> None:
        try:
            with contextlib.suppress(OSError):
                while True:
                    async with time_limit(UDP_IDLE_SECONDS):
                        reply = await loop.sock_recv(upstream, MAX_DATAGRAM_BYTES)
                    listener.sendto(reply, client)
        finally:
            if client in clients and clients[client][0] is upstream:
                del clients[client]

    async def add_client(client: Any) -> tuple[socket.socket, asyncio.Task[None]]:
        upstream = await connect()
        if len(clients) >= max_clients:
            _, oldest = clients.pop(next(iter(clients)))
            group.cancel(oldest)
        task = group.create_task(return_replies(client, upstream))
        task.add_done_callback(lambda _: upstream.close())
        return upstream, task

    budget = TimeBudget()
    async with TaskGroup() as group:
        while True:
            # A datagram that cannot be delivered is dropped, as a router would drop it.
            with contextlib.suppress(OSError):
                datagram, client = await loop.sock_recvfrom(listener, MAX_DATAGRAM_BYTES)
                clients[client] = clients.pop(client) if client in clients else await add_client(client)
                clients[client][0].send(datagram)
            await budget.checkpoint()
