"""gRPC by h2 (grpc/doc/PROTOCOL-HTTP2.md): a client with a connection for each call, and a server."""

import asyncio
import contextlib
import math
from collections import deque
from collections.abc import AsyncGenerator, Callable, Mapping
from pathlib import Path
from urllib.parse import quote, unquote

from h2 import events
from h2.config import H2Configuration
from h2.connection import H2Connection
from h2.exceptions import ProtocolError

from edgekube.lib.decoding import MalformedData
from edgekube.lib.errors import EdgekubeError
from edgekube.node.plugins.protobuf import M, Message, decode, encode

UNKNOWN, DEADLINE_EXCEEDED, NOT_FOUND, UNIMPLEMENTED, UNAVAILABLE = 2, 4, 5, 12, 14
CODES = (
    "OK", "Canceled", "Unknown", "InvalidArgument", "DeadlineExceeded", "NotFound", "AlreadyExists", "PermissionDenied",
    "ResourceExhausted", "FailedPrecondition", "Aborted", "OutOfRange", "Unimplemented", "Internal", "Unavailable",
    "DataLoss", "Unauthenticated",
)  # fmt: skip
MESSAGE_BYTES = 256 << 10
"""Of one message received: it is decoded in the event loop. That is some ten thousand devices."""
PREFIX_BYTES = 5
CALL_SECONDS = 10.0
CONTENT_TYPE = ("content-type", "application/grpc")


class RpcError(EdgekubeError):
    """A call failed; `code` is gRPC's status, `text` its message."""

    def __init__(self, code: int, text: str) -> None:
        self.code, self.text = code, text[:1000]
        super().__init__(f"rpc error: code = {CODES[code] if code < len(CODES) else code} desc = {self.text}")


class Connection:
    """One end of an HTTP/2 connection, which reads `max_bytes` at most in its life."""

    def __init__(
        self,
        reader: asyncio.StreamReader,
        writer: asyncio.StreamWriter,
        *,
        client: bool,
        max_bytes: float = math.inf,
    ) -> None:
        self._reader, self._writer, self._bytes_left = reader, writer, max_bytes
        self.h2 = H2Connection(
            H2Configuration(client_side=client, header_encoding="latin-1", validate_inbound_headers=False)
        )
        self.h2.initiate_connection()
        self._events: deque[events.Event] = deque()

    async def ask(
        self, headers: Mapping[str, str], request: Message, *, reply: type[M]
    ) -> AsyncGenerator[M, None]:
        """Make this connection's one call, at the `:path` and `:authority` of `headers`; raises RpcError."""
        status: dict[str, str] = {}
        buffer = bytearray()
        try:
            self.h2.send_headers(
                1,
                [
                    (":method", "POST"),
                    (":scheme", "http"),
                    *headers.items(),
                    ("te", "trailers"),
                    CONTENT_TYPE,
                ],
            )
            await self.send(1, request)
            self.h2.end_stream(1)
            while not isinstance(event := await self.event(), events.StreamEnded | events.StreamReset):
                if isinstance(event, events.ResponseReceived | events.TrailersReceived):
                    status |= {str(name): str(value) for name, value in event.headers}
                elif isinstance(event, events.DataReceived):
                    buffer += event.data
                    while (body := _take_message(buffer)) is not None:
                        yield decode(body, reply)
        except (OSError, ProtocolError, MalformedData) as error:
            raise RpcError(UNAVAILABLE, str(error)) from error
        if (code := status.get("grpc-status", "")) != "0":
            text = unquote(status.get("grpc-message", "" if code else "the stream ended without a status"))
            raise RpcError(int(code) if code.isdecimal() and len(code) < 3 else UNKNOWN, text)

    async def event(self) -> events.Event:
        """Return what the peer did next; raises OSError, ProtocolError, MalformedData."""
        while not self._events:
            await self._exchange()
        return self._events.popleft()

    async def send(self, stream: int, message: Message) -> None:
        """Send a message as fast as the peer allows; raises what `event` raises."""
        body = encode(message)
        data = len(body).to_bytes(PREFIX_BYTES, "big") + body
        while data:
            room = min(self.h2.local_flow_control_window(stream), self.h2.max_outbound_frame_size)
            if room <= 0:
                await self._exchange()
                continue
            self.h2.send_data(stream, data[:room])
            data = data[room:]

    async def _exchange(self) -> None:
        self._writer.write(self.h2.data_to_send())
        await self._writer.drain()
        if not (data := await self._reader.read(1 << 14)):
            raise ConnectionResetError("the connection was closed")
        self._bytes_left -= len(data)
        if self._bytes_left < 0:
            raise MalformedData("the answer is too long")
        for event in self.h2.receive_data(data):
            if isinstance(event, events.DataReceived):
                self.h2.acknowledge_received_data(event.flow_controlled_length, event.stream_id)
            self._events.append(event)


async def call(
    socket: Path, method: str, request: Message, *, reply: type[M], seconds: float = CALL_SECONDS
) -> M:
    """Return the one reply of `/package.Service/Method`; raises RpcError."""
    found = None
    try:
        async with asyncio.timeout(seconds):
            async for message in stream(socket, method, request, reply=reply):
                found = message
    except TimeoutError as error:
        raise RpcError(DEADLINE_EXCEEDED, f"no answer to {method} within {seconds:.0f} s") from error
    if found is None:
        raise RpcError(UNKNOWN, f"{method} ended without a reply")
    return found


async def stream(socket: Path, method: str, request: Message, *, reply: type[M]) -> AsyncGenerator[M, None]:
    """Yield the replies of a call until the server ends it; raises RpcError."""
    try:
        reader, writer = await asyncio.open_unix_connection(socket)
    except OSError as error:
        raise RpcError(UNAVAILABLE, f"{socket}: {error}") from error
    with contextlib.closing(writer):
        headers = {":path": method, ":authority": "localhost"}
        async for message in Connection(reader, writer, client=True).ask(headers, request, reply=reply):
            yield message


async def serve(
    reader: asyncio.StreamReader,
    writer: asyncio.StreamWriter,
    *,
    methods: Mapping[str, Callable[[bytes], Message]],
) -> None:
    """Answer the unary calls of one connection, for CALL_SECONDS at most. A method raises EdgekubeError to refuse."""
    connection = Connection(reader, writer, client=False)
    calls: dict[int, tuple[str, bytearray]] = {}
    with contextlib.closing(writer), contextlib.suppress(OSError, ProtocolError, MalformedData):
        async with asyncio.timeout(CALL_SECONDS):
            while True:
                event = await connection.event()
                if isinstance(event, events.RequestReceived):
                    headers = {str(name): str(value) for name, value in event.headers}
                    calls[event.stream_id] = (headers.get(":path", ""), bytearray())
                elif isinstance(event, events.StreamReset):
                    calls.pop(event.stream_id, None)
                elif isinstance(event, events.DataReceived) and event.stream_id in calls:
                    path, buffer = calls[event.stream_id]
                    buffer += event.data
                    if (body := _take_message(buffer)) is not None:
                        del calls[event.stream_id]
                        await _answer(connection, event.stream_id, method=methods.get(path), body=body)


async def _answer(
    connection: Connection, number: int, *, method: Callable[[bytes], Message] | None, body: bytes
) -> None:
    connection.h2.send_headers(number, [(":status", "200"), CONTENT_TYPE])
    code, text = UNIMPLEMENTED, "unknown method"
    if method is not None:
        try:
            await connection.send(number, method(body))
            code, text = 0, ""
        except EdgekubeError as error:
            code, text = UNKNOWN, str(error)
    connection.h2.send_headers(
        number, [("grpc-status", str(code)), ("grpc-message", quote(text))], end_stream=True
    )


def _take_message(buffer: bytearray) -> bytes | None:
    """Remove the first message from `buffer`, once it is whole; raises MalformedData."""
    if len(buffer) < PREFIX_BYTES:
        return None
    size = int.from_bytes(buffer[:PREFIX_BYTES], "big")
    if size > MESSAGE_BYTES:
        raise MalformedData(f"a message is compressed, or has more than {MESSAGE_BYTES} bytes")
    if len(buffer) < PREFIX_BYTES + size:
        return None
    body = bytes(buffer[PREFIX_BYTES : PREFIX_BYTES + size])
    del buffer[: PREFIX_BYTES + size]
    return body
