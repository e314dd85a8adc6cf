"""Implements exec and attach over SPDY/3.1 (remotecommand, v4.channel.k8s.io and older).

The client opens one SPDY stream per channel. The `streamType` header identifies it as error, stdin, stdout,
stderr or resize. In v4, the error stream ends with a Status object. In older versions, it carries an error
message as plain text. In v3 and later, the resize stream carries each terminal size as a JSON object.
"""

import asyncio
import contextlib
import logging

import msgspec

from edgekube.api.errors import InternalError
from edgekube.apiserver.streams import spdy
from edgekube.apiserver.streams.spdy_transport import CHUNK_BYTES, SpdyTransport, handle_events
from edgekube.apiserver.streams.websocket_channels import SUCCESS, failure_text
from edgekube.lib.aio import cancel_and_wait, wait_for_event
from edgekube.lib.problems import EXPECTED
from edgekube.protocol.base import ERROR, RESIZE, STDERR, STDIN, STDOUT, Stream, StreamClosed, StreamRequest

log = logging.getLogger(__name__)

V4 = "v4.channel.k8s.io"
V3 = "v3.channel.k8s.io"
V2 = "v2.channel.k8s.io"
V1 = "channel.k8s.io"
PROTOCOLS = (V4, V3, V2, V1)
PROTOCOLS_WITH_RESIZE = frozenset({V4, V3})
CHANNELS = {"error": ERROR, "stdin": STDIN, "stdout": STDOUT, "stderr": STDERR, "resize": RESIZE}
OPEN_TIMEOUT_SECONDS = 30.0
"""The time that a client has to open its streams (the kubelet's DefaultStreamCreationTimeout)."""
CLOSE_TIMEOUT_SECONDS = 5.0
"""The time that the client has to close the connection. Closing it first could lose data in transit."""
MAX_RESIZE_BYTES = 1024
"""The maximum size of a terminal resize message."""


async def serve(
    transport: SpdyTransport, stream: Stream, stream_request: StreamRequest, *, protocol: str
) -> None:
    """Relay a command's input and output until the client or the node ends the stream.

    Args:
        transport: The SPDY connection to the client.
        stream: The stream to the node.
        stream_request: The exec or attach options, which determine the channels that the client must open.
        protocol: The negotiated remotecommand protocol version.
    """
    remote = RemoteCommand(transport, stream, stream_request, protocol)
    input_task = asyncio.create_task(remote.forward_input(), name="stream-in")
    try:
        await remote.forward_output(input_task)
    except ConnectionResetError:
        return
    finally:
        await cancel_and_wait(input_task)


class RemoteCommand:
    """The SPDY streams of one exec or attach request."""

    def __init__(
        self, transport: SpdyTransport, stream: Stream, stream_request: StreamRequest, protocol: str
    ) -> None:
        self._transport = transport
        self._stream = stream
        self._protocol = protocol
        self._spdy = spdy.SpdyConnection()
        self._missing = set(_channels(stream_request, protocol))
        self._ids: dict[int, int] = {}
        self._channels: dict[int, int] = {}
        self._opened = asyncio.Event()
        self._resize_buffer = bytearray()

    async def forward_input(self) -> None:
        """Forward stdin and terminal resize messages from the client to the node."""

        async def handle(event: spdy.Event) -> None:
            # Keep reading the client's input after the command has exited, and discard it.
            with contextlib.suppress(StreamClosed):
                await self._handle_event(event)

        try:
            await handle_events(self._transport, self._spdy, handle)
        except ConnectionResetError as error:
            log.debug("the client reset the connection of an exec stream: %s", error)
        except spdy.SpdyError as error:
            log.warning("closing an exec stream after a SPDY protocol error: %s", error, extra=EXPECTED)
        # The client has disconnected, so close the command's terminal.
        await self._stream.close("the client closed the connection")
        self._opened.set()

    async def forward_output(self, input_task: asyncio.Task[None]) -> None:
        """Forward the command's output and exit status to the client.

        Raises:
            ConnectionResetError: The client disconnected.
        """
        await wait_for_event(self._opened, OPEN_TIMEOUT_SECONDS)
        if self._missing:
            log.info(
                "closing an exec or attach request because the client did not open all SPDY streams in time"
            )
            return
        await self._send_status(await self._copy_output())
        for stream_id in self._ids.values():
            await self._transport.send(spdy.data(stream_id, b"", fin=True))
        await asyncio.wait((input_task,), timeout=CLOSE_TIMEOUT_SECONDS)

    async def _handle_event(self, event: spdy.Event) -> None:
        if isinstance(event, spdy.StreamOpened):
            channel = CHANNELS.get(event.headers.get("streamtype", ""))
            if channel not in self._missing:
                await self._transport.send(spdy.reset(event.stream))
                return
            self._missing.discard(channel)
            self._ids[channel] = event.stream
            self._channels[event.stream] = channel
            await self._transport.send(self._spdy.reply(event.stream))
            if not self._missing:
                self._opened.set()
        elif isinstance(event, spdy.DataReceived):
            await self._handle_data(self._channels.get(event.stream, -1), event)
        elif isinstance(event, spdy.StreamReset):
            if self._channels.pop(event.stream, -1) == STDIN:
                await self._stream.send(STDIN, b"")
        elif isinstance(event, spdy.PingReply):
            await self._transport.send(event.data)

    async def _handle_data(self, channel: int, event: spdy.DataReceived) -> None:
        if channel == STDIN:
            if event.data:
                await self._stream.send(STDIN, event.data)
            if event.fin:
                await self._stream.send(STDIN, b"")
        elif channel == RESIZE:
            self._resize_buffer += event.data[:CHUNK_BYTES]
            while b"}" in self._resize_buffer:
                size, _, self._resize_buffer = self._resize_buffer.partition(b"}")
                await self._stream.send(RESIZE, bytes(size.strip() + b"}"))
            del self._resize_buffer[MAX_RESIZE_BYTES:]

    async def _copy_output(self) -> bytes:
        """Forward the container command's output to the client, and return its exit Status as JSON."""
        status = SUCCESS
        try:
            while (frame := await self._stream.receive()) is not None:
                channel, data = frame
                if channel == ERROR:
                    status = data or status
                elif data and channel in self._ids:
                    await self._transport.send(spdy.data(self._ids[channel], data))
        except StreamClosed as error:
            return msgspec.json.encode(InternalError(error.reason).tree())
        return status

    async def _send_status(self, status: bytes) -> None:
        text = status if self._protocol == V4 else failure_text(status)
        if text:
            await self._transport.send(spdy.data(self._ids[ERROR], text))


def _channels(stream_request: StreamRequest, protocol: str) -> list[int]:
    """Return the channels, such as stdin, that the client must open for an exec or attach."""
    required = {
        ERROR: True,
        STDIN: stream_request.stdin,
        STDOUT: stream_request.stdout,
        # A terminal merges stderr into stdout.
        STDERR: stream_request.stderr and not stream_request.tty,
        RESIZE: stream_request.tty and protocol in PROTOCOLS_WITH_RESIZE,
    }
    return [channel for channel, needed in required.items() if needed]
