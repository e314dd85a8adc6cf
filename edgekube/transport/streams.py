"""The two ends of a connection that carry streams: the master's gateway, the node's acceptor."""

import asyncio
import secrets
from collections.abc import Callable

import msgspec

from edgekube.api.errors import ServiceUnavailable, Timeout
from edgekube.lib.formats.decoding import decode_msgpack
from edgekube.transport.base import (
    ConnectionState,
    Disconnected,
    Message,
    QoS,
    Stream,
    StreamClosed,
    StreamHandler,
    StreamRequest,
    Transport,
)
from edgekube.transport.framed_stream import Frame, FramedStream, FrameType, decode_frame, encode_reset
from edgekube.transport.topics import Topics, node_of, stream_of

OPEN_TIMEOUT_SECONDS = 10.0
"""Seconds a node has to accept a stream."""
REOPEN_SECONDS = 0.5
HANDLER_GRACE_SECONDS = 5.0
"""Seconds a handler has to return after the other side ended the stream; then it is cancelled."""
MAX_RESETS = 256
"""Unknown streams whose peers are being told at once; others are told at their next frame."""
MAX_STREAMS = 256
MAX_NAMESPACE_STREAMS = 192
"""Streams a node serves at once, and to the pods of one namespace."""


class _StreamMultiplexer:
    """Streams by (node, id), and the tasks that belong to them; run `run`."""

    def __init__(self, transport: Transport) -> None:
        self._transport = transport
        self._streams: dict[tuple[str, str], FramedStream] = {}
        self._group: asyncio.TaskGroup | None = None
        self._resets: set[str] = set()
        """Topics on which a peer is being told that its stream is unknown."""
        transport.on_connection_change(self._connection_changed)

    def __len__(self) -> int:
        return len(self._streams)

    async def run(self) -> None:
        """Own the tasks of streams until cancelled."""
        async with asyncio.TaskGroup() as group:
            self._group = group
            try:
                await asyncio.Event().wait()
            finally:
                self._group = None

    def _add_stream(self, key: tuple[str, str], topic: str) -> FramedStream:
        line = FramedStream(topic, self._send, lambda: self._remove_stream(key))
        self._streams[key] = line
        return line

    def _remove_stream(self, key: tuple[str, str]) -> None:
        self._streams.pop(key, None)

    def _connection_changed(self, state: ConnectionState) -> None:
        if state is ConnectionState.DISCONNECTED:
            self._abort_streams("connection lost")

    def _abort_streams(self, reason: str, *, node: str = "", prefix: str = "") -> None:
        for (name, stream), line in tuple(self._streams.items()):
            if node in {"", name} and stream.startswith(prefix):
                line.abort(reason)

    def _reset_unknown_stream(self, topic: str, frame: Frame) -> None:
        """Tell a peer that sends into a stream we do not know: its end was lost on the way."""
        has_room = topic not in self._resets and len(self._resets) < MAX_RESETS
        if frame.type == FrameType.DATA and self._group is not None and has_room:
            self._resets.add(topic)
            self._group.create_task(self._send_reset(topic), name="stream-reset")

    async def _send_reset(self, topic: str) -> None:
        try:
            await self._send(topic, encode_reset("unknown stream"))
        finally:
            self._resets.discard(topic)

    async def _send(self, topic: str, payload: bytes) -> None:
        try:
            await self._transport.publish(Message(topic, payload), qos=QoS.AT_MOST_ONCE)
        except Disconnected:
            # The connection's end ends every stream; that is what its users hear.
            self._abort_streams("connection lost")


class NodeStreamGateway(_StreamMultiplexer):
    """The master's side: a StreamGateway. `present` tells whether a node has a connection."""

    def __init__(
        self,
        transport: Transport,
        topics: Topics,
        *,
        is_connected: Callable[[str], bool] | None = None,
        open_timeout: float = OPEN_TIMEOUT_SECONDS,
        prefix: str = "",
    ) -> None:
        super().__init__(transport)
        self._topics = topics
        self._is_connected = is_connected or (lambda _node: True)
        self._open_timeout = open_timeout
        self._prefix = prefix
        """What its streams' ids begin with, and its will says: other servers' streams are left alone."""
        transport.subscribe(topics.stream_from_node("+", "+"), self._handle_message)
        transport.subscribe(
            topics.node_will("+"), lambda message: self.node_disconnected(node_of(message.topic))
        )

    async def open(self, node: str, request: StreamRequest) -> Stream:
        """Open a stream; raises ServiceUnavailable when the node is away, Timeout if it does not answer."""
        if not self._is_connected(node):
            raise ServiceUnavailable(f"node {node} is not connected")
        stream = self._prefix + secrets.token_hex(8)
        topic = self._topics.stream_to_node(node, stream)
        line = self._add_stream((node, stream), topic)
        try:
            await line.send_frame(FrameType.OPEN, data=(raw := msgspec.msgpack.encode(request)))
            async with asyncio.timeout(self._open_timeout):
                # The node may be between two brokers. Only a log is asked for again: a command could run twice.
                while (
                    request.kind == "log"
                    and not (await asyncio.wait((line.accepted,), timeout=REOPEN_SECONDS))[0]
                ):
                    await self._send(topic, msgspec.msgpack.encode(Frame(1, FrameType.OPEN, 0, raw)))
                await asyncio.shield(line.accepted)
        except StreamClosed as error:
            raise ServiceUnavailable(f"node {node}: {error.reason}") from error
        except TimeoutError as error:
            await line.close("timed out")
            raise Timeout(f"node {node} did not answer within {self._open_timeout:g}s") from error
        except asyncio.CancelledError:
            await line.close("cancelled")
            raise
        return line

    def node_disconnected(self, node: str) -> None:
        """End every stream of a node that went away."""
        self._abort_streams("the node went away", node=node)

    def _handle_message(self, message: Message) -> None:
        node = node_of(message.topic)
        stream = stream_of(message.topic)
        frame = decode_frame(message)
        line = self._streams.get((node, stream))
        if frame is None:
            return
        if line is not None:
            line.handle_frame(frame)
        elif stream.startswith(self._prefix):
            self._reset_unknown_stream(self._topics.stream_to_node(node, stream), frame)


class StreamServer(_StreamMultiplexer):
    """The node's side: serves every stream that is opened with `handler`."""

    def __init__(self, transport: Transport, topics: Topics, node: str, handler: StreamHandler) -> None:
        super().__init__(transport)
        self._namespaces: dict[FramedStream, str] = {}
        self._topics = topics
        self._node = node
        self._handler = handler
        transport.subscribe(topics.stream_to_node(node, "+"), self._handle_message)
        transport.subscribe(
            topics.hub_will,
            lambda will: self._abort_streams("the master went away", prefix=will.payload.decode()),
        )

    def _handle_message(self, message: Message) -> None:
        stream = stream_of(message.topic)
        frame = decode_frame(message)
        line = self._streams.get((self._node, stream))
        topic = self._topics.stream_from_node(self._node, stream)
        if frame is None:
            return
        if line is not None:
            line.handle_frame(frame)
        elif frame.type == FrameType.OPEN and self._group is not None:
            line = self._add_stream((self._node, stream), topic)
            line.handle_frame(frame)
            self._group.create_task(self._serve(line, frame.data), name=f"stream-{stream}")
        else:
            self._reset_unknown_stream(topic, frame)

    async def _serve(self, line: FramedStream, raw: bytes) -> None:
        reason = ""
        try:
            if len(self._streams) > MAX_STREAMS:
                raise StreamClosed("too many streams")  # noqa: TRY301 - reported like the handler's own
            request = decode_msgpack(raw, StreamRequest)
            self._admit(line, request.namespace)
            await line.send_frame(FrameType.ACCEPT)
            await self._handle(request, line)
        except asyncio.CancelledError:
            reason = "the node's agent stops"
            raise
        except StreamClosed as error:
            reason = error.reason
        except Exception as error:  # noqa: BLE001 - whatever a handler raises reaches the other side
            reason = str(error) or type(error).__name__
        finally:
            self._namespaces.pop(line, None)
            await line.close(reason)

    def _admit(self, line: FramedStream, namespace: str) -> None:
        if sum(each == namespace for each in self._namespaces.values()) >= MAX_NAMESPACE_STREAMS:
            raise StreamClosed("too many streams of this namespace")
        self._namespaces[line] = namespace

    async def _handle(self, request: StreamRequest, line: FramedStream) -> None:
        """Call the handler; when the other side is gone and the handler does not notice, cancel it."""
        serving = asyncio.ensure_future(self._handler(request, line))
        ended = asyncio.ensure_future(line.ended.wait())
        try:
            await asyncio.wait((serving, ended), return_when=asyncio.FIRST_COMPLETED)
            if not serving.done():
                await asyncio.wait((serving,), timeout=HANDLER_GRACE_SECONDS)
        finally:
            ended.cancel()
            serving.cancel()
            await asyncio.wait((serving, ended))
        if not serving.cancelled():
            serving.result()
