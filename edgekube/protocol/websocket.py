"""Carries one TCP connection inside a WebSocket (RFC 6455), for nodes that can reach only port 443.

Binary messages contain the connection's bytes, which are the node's own TLS. A text message means that the
sender has no more data. The last segment of the URL's path selects the API server or the MQTT broker.

A node that has joined adds a proof of membership to its request, which is its API client certificate. It
sends that certificate only to its servers, whereas any host on its LAN can obtain the one for the broker. The
proof selects which limits apply to the connection, and authenticates nothing.

The two ends are `edgekube.agent.app.websocket_forwarder` and `edgekube.server.app.websocket_relay`.
"""

import asyncio
import socket
from collections.abc import Awaitable, Callable
from typing import NoReturn

from wsproto import ConnectionType, WSConnection
from wsproto.events import BytesMessage, CloseConnection, Event, Ping, Pong, TextMessage
from wsproto.utilities import ProtocolError

from edgekube.lib.aio import race
from edgekube.lib.rate_limit import TokenBucket
from edgekube.lib.tasks import time_limit
from edgekube.lib.time_budget import TimeBudget

API = "api"
BROKER = "broker"
PROOF_HEADER = b"edgekube-node"
"""The request header with the proof of membership, as base64-encoded PEM."""
NO_PROOF = b"none"
"""The header's value for a client without a proof. A request without the header reveals a faulty proxy."""
READ_BYTES = 16 << 10
HEARTBEAT_SECONDS = 20.0
"""The interval at which each end sends a frame, because proxies close idle connections."""
SILENCE_SECONDS = 45.0
"""The time without a frame after which the other end is offline. TCP keepalive reaches only the proxy."""
BYTES_PER_FRAME = 16
"""The average amount of data below which frames are a flood. Every encrypted TLS record is larger."""
SPARE_FRAMES = 100
"""The number of frames without data that may arrive at once, such as heartbeats after a congestion."""


class NotWebSocket(ConnectionError):
    """The peer has sent something other than a WebSocket's handshake or frames."""


class WebSocket:
    """One end of a WebSocket. It never buffers a whole message. All methods raise OSError on failure.

    Args:
        read: Returns at most the given number of bytes, or b"" at the end of the stream.
        write: Sends bytes, and waits while the connection is congested.
    """

    def __init__(
        self,
        role: ConnectionType,
        *,
        read: Callable[[int], Awaitable[bytes]],
        write: Callable[[bytes], Awaitable[None]],
    ) -> None:
        self._state = WSConnection(role)
        self._events = self._state.events()
        self._read = read
        self._write = write
        self._writing = asyncio.Lock()
        self._heartbeat = Pong()

    async def send(self, event: Event) -> None:
        """Send a part of the handshake, or a frame."""
        try:
            async with self._writing:
                await self._write(self._state.send(event))
        except ProtocolError as error:
            raise ConnectionError("the WebSocket is closed") from error

    async def receive(self) -> Event:
        """Return the next part of the handshake, or of a frame."""
        try:
            while (event := next(self._events, None)) is None:
                async with time_limit(SILENCE_SECONDS):
                    data = await self._read(READ_BYTES)
                if not data:
                    raise ConnectionError("the connection was closed")
                self._state.receive_data(data)
                self._events = self._state.events()
        except (ProtocolError, ValueError) as error:
            raise NotWebSocket("the peer does not use the WebSocket protocol") from error
        return event

    async def carry(self, sock: socket.socket, budget: TimeBudget) -> None:
        """Copy data to and from a non-blocking socket, until the server's side has no more data.

        Args:
            budget: Is shared by all connections, so that together they cannot block the event loop.
        """
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        await race(self._copy_to(sock, budget), self._copy_from(sock), self._send_heartbeats())

    async def _copy_from(self, sock: socket.socket) -> None:
        while data := await asyncio.get_running_loop().sock_recv(sock, READ_BYTES):
            await self.send(BytesMessage(data))
            await asyncio.sleep(0)  # Neither call suspends while data keeps flowing.
        await self.send(TextMessage("end"))
        if self._state.client:
            await asyncio.Future()  # The response may still arrive.

    async def _copy_to(self, sock: socket.socket, budget: TimeBudget) -> None:
        loop = asyncio.get_running_loop()
        frames = TokenBucket(rate=1, burst=SPARE_FRAMES)
        while frames.take(loop.time()):
            await budget.checkpoint()
            match await self.receive():
                case BytesMessage(data=data) if data:
                    await loop.sock_sendall(sock, data)
                    frames.charge(-len(data) / BYTES_PER_FRAME)
                case TextMessage() if self._state.client:
                    return
                case TextMessage():
                    sock.shutdown(socket.SHUT_WR)
                case Ping() as ping:
                    # Immediate responses would let a client that never reads fill the send buffer.
                    self._heartbeat = ping.response()
                case CloseConnection():
                    raise ConnectionError("the WebSocket was closed")
        raise ConnectionError("the peer sent too many frames with almost no data")

    async def _send_heartbeats(self) -> NoReturn:
        while True:
            await asyncio.sleep(HEARTBEAT_SECONDS)
            await self.send(self._heartbeat)
