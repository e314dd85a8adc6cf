"""Implements exec and attach over WebSocket channels (channel.k8s.io up to v5, KEP-4006).

Each binary message starts with a channel byte. The channels are 0 for stdin, 1 for stdout, 2 for stderr, 3
for the final Status and 4 for the terminal size. In v5, the byte 255 followed by a channel number closes that
channel. The base64 variants send the channel as a digit and the payload in base64.

Versions before v4 report a failure as plain text and send nothing on success. This also applies to a client
that offers no subprotocol.
"""

import asyncio
import base64

import msgspec
from aiohttp import WSMsgType, web

from edgekube.api.errors import InternalError
from edgekube.apiserver.streams.spdy_transport import CHUNK_BYTES
from edgekube.lib.aio import cancel_and_wait
from edgekube.lib.formats.decoding import MalformedData, decode_json
from edgekube.protocol.base import ERROR, RESIZE, STDIN, Stream, StreamClosed

V5 = "v5.channel.k8s.io"
V4 = "v4.channel.k8s.io"
V4_TEXT = "v4.base64.channel.k8s.io"
PLAIN = "channel.k8s.io"
PLAIN_TEXT = "base64.channel.k8s.io"
PROTOCOLS = (V5, V4, V4_TEXT, PLAIN, PLAIN_TEXT)
BASE64_PROTOCOLS = frozenset({V4_TEXT, PLAIN_TEXT})
WITHOUT_STATUS = frozenset({None, PLAIN, PLAIN_TEXT})
CLOSE = 255
SUCCESS = b'{"metadata":{},"status":"Success"}'


async def bridge(socket: web.WebSocketResponse, stream: Stream) -> None:
    """Relay messages between a client's WebSocket and a node's stream until either side ends."""
    feeding = asyncio.create_task(_feed(socket, stream), name="stream-in")
    try:
        await _drain(socket, stream)
        await socket.close()
    finally:
        await cancel_and_wait(feeding)


async def _feed(socket: web.WebSocketResponse, stream: Stream) -> None:
    try:
        async for message in socket:
            if message.type not in {WSMsgType.TEXT, WSMsgType.BINARY}:
                continue
            data = _read(socket, message.data)
            del message  # Do not keep both the encoded and the decoded data in memory.
            if data[:1] == bytes((CLOSE,)) and socket.ws_protocol == V5:
                if data[1:2] == bytes((STDIN,)):
                    await stream.send(STDIN, b"")
            elif len(data) > 1 and data[0] in {STDIN, RESIZE}:
                # A copy of the whole message would stay in memory while the command does not read it.
                for offset in range(1, len(data), CHUNK_BYTES):
                    await stream.send(data[0], data[offset : offset + CHUNK_BYTES])
        # The client has disconnected, so close the command's terminal.
        await stream.close("the client closed the connection")
    except StreamClosed:
        return


async def _drain(socket: web.WebSocketResponse, stream: Stream) -> None:
    status_sent = False
    try:
        while (frame := await stream.receive()) is not None:
            channel, data = frame
            if data:
                status_sent = status_sent or channel == ERROR
                await _write(socket, channel, data)
        if not status_sent:
            await _write(socket, ERROR, SUCCESS)
    except StreamClosed as error:
        if not status_sent and not socket.closed:
            status = msgspec.json.encode(InternalError(error.reason).tree())
            await _write(socket, ERROR, status)
    except ConnectionResetError:
        return


def _read(socket: web.WebSocketResponse, data: str | bytes) -> bytes:
    """Decode a WebSocket message into a channel byte followed by the payload.

    Return b"" if the message is malformed.
    """
    raw = data.encode() if isinstance(data, str) else data
    if socket.ws_protocol not in BASE64_PROTOCOLS:
        return raw
    try:
        return bytes((int(raw[:1]),)) + base64.b64decode(raw[1:], validate=True)
    except ValueError:
        return b""


async def _write(socket: web.WebSocketResponse, channel: int, data: bytes) -> None:
    if channel == ERROR and socket.ws_protocol in WITHOUT_STATUS:
        data = failure_text(data)
        if not data:
            return
    if socket.ws_protocol in BASE64_PROTOCOLS:
        await socket.send_str(f"{channel}{base64.b64encode(data).decode()}")
    else:
        await socket.send_bytes(bytes((channel,)) + data)


def failure_text(status: bytes) -> bytes:
    """Return the error message of a JSON Status, or b"" if it reports success.

    Protocol versions before v4 send this text instead of the Status.
    """
    try:
        tree = decode_json(status)
    except MalformedData:
        return status
    failed = isinstance(tree, dict) and tree.get("status") != "Success"
    return str(tree.get("message", "")).encode() if failed else b""
