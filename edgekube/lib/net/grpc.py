"""gRPC clients and a small server, built on grpclib.

This module adapts grpclib in three ways:

- Requests and replies are `edgekube.lib.formats.protobuf` messages, and every failed call raises `RpcError`.
- grpclib buffers a message of any size. Plugins and probed containers are not trusted, so this module reads
  their connections itself and passes only a limited number of bytes to grpclib.
- grpclib ends a broken call by canceling the current task, and never calls `Task.uncancel`. Each call
  therefore runs in its own task.

All uses of grpclib's private API are in this module. Importing it costs about 5 MiB, so the agent imports it
only when a plugin or a gRPC probe needs it.
"""

import asyncio
from collections.abc import AsyncGenerator, Callable, Iterator, Mapping
from contextlib import aclosing, closing, contextmanager, suppress
from functools import partial
from pathlib import Path
from ssl import SSLContext
from typing import Any, NoReturn

from grpclib import server
from grpclib.client import Channel
from grpclib.config import Configuration
from grpclib.const import Cardinality, Handler, Status
from grpclib.encoding.base import CodecBase
from grpclib.exceptions import GRPCError
from grpclib.protocol import H2Protocol

from edgekube.lib.aio import abort, race
from edgekube.lib.errors import EdgekubeError
from edgekube.lib.formats.protobuf import M, Message, decode, encode
from edgekube.lib.tasks import time_limit

__all__ = [
    "RpcError",
    "Status",
    "StreamChannel",
    "TransportError",
    "TrustedChannel",
    "call",
    "serve",
    "stream_replies",
    "unary_call",
    "watch",
]

CALL_SECONDS = 10.0
MAX_MESSAGE_BYTES = 256 << 10
"""The largest message accepted from an untrusted peer. It fits about 10,000 devices."""
_WINDOW_BYTES = (64 << 10) - 1
"""The HTTP/2 flow control window, which limits how far a peer may send beyond the current message."""
_MAX_READ_BYTES = MAX_MESSAGE_BYTES + 2 * _WINDOW_BYTES
"""The most that is read while waiting for one message. It allows for the window and for HTTP/2 framing."""
_CHUNK_BYTES = 16 << 10
_MAX_ERROR_CHARACTERS = 1000

Method = Callable[[bytes], Message]
"""The implementation of a unary method. It receives the encoded request and returns the reply."""


class RpcError(EdgekubeError):
    """A gRPC call failed. The error is formatted as grpc-go formats it, because it appears in Events.

    Attributes:
        code: The gRPC status code.
        text: The status message.
    """

    def __init__(self, code: Status, text: str) -> None:
        self.code = code
        self.text = text[:_MAX_ERROR_CHARACTERS]
        name = "Canceled" if code is Status.CANCELLED else code.name.title().replace("_", "")
        super().__init__(f"rpc error: code = {name} desc = {self.text}")


class TransportError(RpcError):
    """A call failed because the connection broke or the peer violated the protocol."""

    def __init__(self, text: str) -> None:
        super().__init__(Status.UNAVAILABLE, text)


class _BytesCodec(CodecBase):
    """A gRPC codec that leaves messages as bytes, and rejects received messages over `max_bytes`."""

    __content_subtype__ = "proto"

    def __init__(self, max_bytes: int | None) -> None:
        self._max_bytes = max_bytes

    def encode(self, message: bytes, _type: Any) -> bytes:
        return message

    def decode(self, data: bytes, _type: Any) -> bytes:
        if self._max_bytes is not None and len(data) > self._max_bytes:
            raise TransportError(f"a received gRPC message is larger than {self._max_bytes} bytes")
        return data


class TrustedChannel(Channel):
    """A gRPC channel to a trusted server.

    The channel connects on demand until it is closed. It carries many calls and has no size limits.
    """

    def __init__(self, host: str, port: int, *, ssl: SSLContext) -> None:
        super().__init__(host, port, ssl=ssl, codec=_BytesCodec(None))
        self._is_closed = False

    async def __connect__(self) -> H2Protocol:
        """Return the connection, and open it if necessary.

        Raises:
            TransportError: The channel is closed. grpclib would connect again, or finish a handshake that
                it has begun, and nothing would close that connection.
        """
        if not self._is_closed:
            protocol = await super().__connect__()
            if not self._is_closed:
                return protocol
        self.close()
        raise TransportError("the connection was closed")

    def close(self) -> None:
        """Close the connection without a TLS shutdown, which a frozen server would never complete."""
        self._is_closed = True
        if self._protocol is not None and not self._protocol.connection.is_closing():
            abort(self._protocol.connection._transport)  # noqa: SLF001 - grpclib cannot abort a connection.
        super().close()


class _LimitedConnection:
    """Passes the bytes of an open connection to grpclib, up to a limit."""

    def __init__(
        self,
        reader: asyncio.StreamReader,
        writer: asyncio.StreamWriter,
        *,
        protocol: H2Protocol,
        max_bytes: int,
    ) -> None:
        self.protocol = protocol
        self.bytes_left = max_bytes
        self._reader = reader
        self._writer = writer
        protocol.connection_made(writer.transport)

    async def receive(self) -> NoReturn:
        """Pass received data to grpclib until the connection fails or its byte limit is exceeded.

        This method always ends by raising TransportError.
        """
        with _as_rpc_errors():
            while data := await self._reader.read(_CHUNK_BYTES):
                self.bytes_left -= len(data)
                if self.bytes_left < 0:
                    raise TransportError("the peer sent too much data on the gRPC connection")
                self.protocol.data_received(data)
                # Backpressure: a peer must not be able to send pings without reading the acknowledgments.
                await self._writer.drain()
        raise TransportError("the connection was closed by the gRPC peer")

    def close(self) -> None:
        abort(self._writer.transport)
        self.protocol.connection_lost(None)


class StreamChannel(Channel):
    """A channel for one call to an untrusted server, over a connection that is already open.

    Args:
        reader: The reading side of the connection.
        writer: The writing side of the connection. Closing the channel closes it.
        authority: The value of the `:authority` header.
        user_agent: The value of the `user-agent` header.
        max_bytes: The most that is read for a unary call, or for each reply of a stream.
    """

    def __init__(
        self,
        reader: asyncio.StreamReader,
        writer: asyncio.StreamWriter,
        *,
        authority: str = "localhost",
        user_agent: str = "edgekube",
        max_bytes: int = _MAX_READ_BYTES,
    ) -> None:
        super().__init__(codec=_BytesCodec(MAX_MESSAGE_BYTES), config=_small_windows())
        self._authority = authority
        self._max_bytes = max_bytes
        self._connection = _LimitedConnection(
            reader, writer, protocol=self._protocol_factory(), max_bytes=max_bytes
        )
        _set_user_agent(self._connection.protocol, user_agent)
        _ignore_goaway(self._connection.protocol)

    async def __connect__(self) -> H2Protocol:
        return self._connection.protocol

    async def call(self, method: str, request: Message, *, reply: type[M]) -> M:
        """Make a unary call without a deadline, and return its reply. Raises RpcError.

        Args:
            method: The full name of the method, in the form `/package.Service/Method`.
            reply: The message class into which the reply is decoded.
        """
        return await race(unary_call(self, method, request=request, reply=reply), self._connection.receive())

    async def watch(
        self, method: str, request: Message, *, reply: type[M], on_reply: Callable[[M], None]
    ) -> None:
        """Pass each reply of a streaming call to `on_reply` until the server ends it. Raises RpcError."""

        async def consume() -> None:
            async with aclosing(stream_replies(self, method, request=request, reply=reply)) as replies:
                async for message in replies:
                    self._connection.bytes_left = self._max_bytes
                    on_reply(message)

        await race(consume(), self._connection.receive())

    def close(self) -> None:
        """Close the connection."""
        self._connection.close()


async def call(
    socket: Path, method: str, request: Message, *, reply: type[M], seconds: float = CALL_SECONDS
) -> M:
    """Make a unary call over a new connection to a Unix socket, and return its reply.

    Args:
        socket: The path of the server's socket.
        method: The full name of the method, in the form `/package.Service/Method`.
        request: The request message.
        reply: The type of the reply.
        seconds: The time allowed for connecting and for the call.

    Raises:
        RpcError: The call failed or timed out.
    """
    try:
        async with time_limit(seconds):
            with closing(await _connect(socket)) as channel:
                return await channel.call(method, request, reply=reply)
    except TimeoutError as error:
        raise RpcError(Status.DEADLINE_EXCEEDED, f"no answer to {method} within {seconds:.0f} s") from error


async def watch(
    socket: Path, method: str, *, request: Message, reply: type[M], on_reply: Callable[[M], None]
) -> None:
    """Make a streaming call over a new connection to a Unix socket, until the server ends it.

    Args:
        socket: The path of the server's socket.
        method: The full name of the method, in the form `/package.Service/Method`.
        reply: The type of the replies.
        on_reply: Called with each reply.

    Raises:
        RpcError: The call failed.
    """
    with closing(await _connect(socket)) as channel:
        await channel.watch(method, request, reply=reply, on_reply=on_reply)


async def unary_call(
    channel: Channel,
    method: str,
    *,
    request: Message,
    reply: type[M],
    metadata: Mapping[str, str] | None = None,
) -> M:
    """Make a call that has one reply, and return that reply. See `stream_replies` for the details."""
    result = None
    async for message in stream_replies(channel, method, request=request, reply=reply, metadata=metadata):
        result = message
    if result is None:
        raise TransportError(f"the gRPC call {method} ended without a reply")
    return result


async def stream_replies(
    channel: Channel,
    method: str,
    *,
    request: Message,
    reply: type[M],
    metadata: Mapping[str, str] | None = None,
    keep_open: bool = False,
) -> AsyncGenerator[M, None]:
    """Send one gRPC request and yield the streamed replies.

    Run this in its own task, because grpclib ends a broken call by canceling the current task.

    Args:
        channel: The connection to the gRPC server, such as a `TrustedChannel` or a `StreamChannel`.
        method: The full name of the method, in the form `/package.Service/Method`.
        request: The request message.
        reply: The type of the replies.
        metadata: Additional request headers.
        keep_open: Whether the sending side of a bidirectional stream stays open after the request.

    Raises:
        RpcError: The call failed.
    """
    body = encode(request)
    with _as_rpc_errors():
        async with channel.request(
            method, Cardinality.STREAM_STREAM, bytes, bytes, metadata=metadata
        ) as stream:
            await stream.send_message(body, end=not keep_open)
            async for data in stream:
                yield decode(data, reply)
            # The stream has ended, so any trailers have arrived. grpclib would wait forever for missing ones.
            try:
                async with time_limit(0):
                    await stream.recv_trailing_metadata()
            except TimeoutError as error:
                raise RpcError(Status.UNKNOWN, "the gRPC response stream ended without a status") from error


async def serve(
    reader: asyncio.StreamReader, writer: asyncio.StreamWriter, *, methods: Mapping[str, Method]
) -> None:
    """Serve unary calls on one accepted connection, and close it after `CALL_SECONDS` at the latest.

    The caller owns the listening socket, so it does not need to import this module until a client connects.

    Args:
        reader: The reading side of the connection.
        writer: The writing side of the connection.
        methods: The implementations by full method name. An EdgekubeError that one of them raises is sent to
            the client with the status UNKNOWN.
    """
    grpc_server = server.Server(
        [_Service(methods)], codec=_BytesCodec(MAX_MESSAGE_BYTES), config=_small_windows()
    )
    protocol = grpc_server._protocol_factory()  # noqa: SLF001 - grpclib cannot adopt an accepted connection.
    connection = _LimitedConnection(reader, writer, protocol=protocol, max_bytes=_MAX_READ_BYTES)
    with closing(connection), suppress(RpcError, TimeoutError):
        async with time_limit(CALL_SECONDS):
            await connection.receive()


class _Service:
    """Presents unary methods in the form that grpclib's server expects."""

    def __init__(self, methods: Mapping[str, Method]) -> None:
        self._methods = methods

    def __mapping__(self) -> dict[str, Handler]:
        return {
            name: Handler(partial(_handle_call, method), Cardinality.UNARY_UNARY, bytes, bytes)
            for name, method in self._methods.items()
        }


async def _handle_call(method: Method, stream: server.Stream[bytes, bytes]) -> None:
    try:
        with _as_rpc_errors():
            request = await stream.recv_message()
        reply = method(request or b"")
    except EdgekubeError as error:
        raise GRPCError(Status.UNKNOWN, str(error)) from error
    await stream.send_message(encode(reply))


async def _connect(socket: Path) -> StreamChannel:
    try:
        reader, writer = await asyncio.open_unix_connection(socket)
    except OSError as error:
        raise TransportError(f"{socket}: {error}") from error
    return StreamChannel(reader, writer)


def _small_windows() -> Configuration:
    return Configuration(http2_connection_window_size=_WINDOW_BYTES, http2_stream_window_size=_WINDOW_BYTES)


def _set_user_agent(protocol: H2Protocol, user_agent: str) -> None:
    """Replace grpclib's fixed `user-agent` header. Applications use the header to recognize probes."""
    http2: Any = protocol.connection._connection  # noqa: SLF001 - grpclib has no option for this header.
    send_headers = http2.send_headers

    def send_with_user_agent(stream_id: int, headers: list[tuple[str, str]], **options: Any) -> None:
        headers = [(name, user_agent if name == "user-agent" else value) for name, value in headers]
        send_headers(stream_id, headers, **options)

    http2.send_headers = send_with_user_agent


def _ignore_goaway(protocol: H2Protocol) -> None:
    """Keep grpclib from discarding a complete reply when a GOAWAY frame follows it.

    A server sends GOAWAY when it shuts down or recycles a connection. A call that has no reply yet still
    fails, because the server then closes the connection.
    """
    handlers = protocol.processor.processors
    for event_type in handlers:
        # The class belongs to h2, which is only an indirect dependency.
        if event_type.__name__ == "ConnectionTerminated":
            handlers[event_type] = lambda _: None


@contextmanager
def _as_rpc_errors() -> Iterator[None]:
    try:
        yield
    except RpcError:
        raise
    except GRPCError as error:
        raise RpcError(error.status, error.message or "") from error
    except Exception as error:
        # grpclib has no common error class. Depending on what a peer sends, it raises its own errors,
        # those of the h2 library, AssertionError, KeyError, NotImplementedError or ValueError.
        raise TransportError(str(error) or type(error).__name__) from error
