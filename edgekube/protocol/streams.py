"""Multiplexes streams (logs, exec, attach and port-forward) over a transport.

The server opens streams with `NodeStreamGateway`, and the node serves them with `StreamServer`.
"""

import asyncio
import secrets
from collections.abc import Callable

import msgspec

from edgekube.api.errors import ServiceUnavailable, Timeout
from edgekube.lib.errors import release_frames
from edgekube.lib.formats.decoding import decode_msgpack
from edgekube.lib.tasks import TaskGroup, time_limit
from edgekube.protocol.base import (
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
from edgekube.protocol.framed_stream import Frame, FramedStream, FrameType, decode_frame, encode_reset
from edgekube.protocol.topics import Topics, node_of, stream_of

OPEN_TIMEOUT_SECONDS = 10.0
"""The time within which a node must accept a stream."""
REOPEN_SECONDS = 0.5
"""The interval at which the OPEN frame of a log stream is repeated."""
HANDLER_GRACE_SECONDS = 5.0
"""The time that a handler gets to return after the peer has ended the stream. It is then canceled."""
MAX_RESETS = 256
"""The maximum number of resets for unknown streams that are sent at once.

Other unknown streams are reset when their next frame arrives.
"""
MAX_STREAMS = 256
"""The maximum number of streams that a node serves at once."""
MAX_NAMESPACE_STREAMS = 192
"""The maximum number of streams that a node serves at once for the pods of one namespace."""


class _StreamMultiplexer:
    """The base class of the server's and the node's side of streams such as logs and exec.

    It holds the open streams by node name and stream ID. Their tasks run inside `run`.
    """

    def __init__(self, transport: Transport) -> None:
        self._transport = transport
        self._streams: dict[tuple[str, str], FramedStream] = {}
        self._group: TaskGroup | None = None
        self._resets: set[str] = set()
        """The topics on which a reset for an unknown stream is being sent."""
        transport.on_connection_change(self._connection_changed)

    def __len__(self) -> int:
        return len(self._streams)

    async def run(self) -> None:
        """Run the task group that holds the tasks of all log, exec and other streams until canceled."""
        async with TaskGroup() as group:
            self._group = group
            try:
                await asyncio.Event().wait()
            finally:
                self._group = None
                self._resets.clear()

    def _add_stream(self, key: tuple[str, str], topic: str) -> FramedStream:
        framed_stream = FramedStream(topic, self._send, lambda: self._remove_stream(key))
        self._streams[key] = framed_stream
        return framed_stream

    def _remove_stream(self, key: tuple[str, str]) -> None:
        self._streams.pop(key, None)

    def _connection_changed(self, state: ConnectionState) -> None:
        if state is ConnectionState.DISCONNECTED:
            self._abort_streams("connection lost")

    def _abort_streams(self, reason: str, *, node: str = "", prefix: str = "") -> None:
        for (name, stream_id), framed_stream in tuple(self._streams.items()):
            if node in {"", name} and stream_id.startswith(prefix):
                framed_stream.abort(reason)

    def _reset_unknown_stream(self, topic: str, frame: Frame) -> None:
        """Close a stream, such as exec, that this end has forgotten but the other end still uses.

        This happens when a CLOSE frame was lost.
        """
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
            # Losing the connection ends every stream. Callers learn about it from their stream.
            self._abort_streams("connection lost")


class NodeStreamGateway(_StreamMultiplexer):
    """Opens streams from the server to nodes. It implements StreamGateway.

    Args:
        transport: The connection to the broker.
        topics: The MQTT topics of the cluster.
        is_connected: Returns whether a node is connected. None treats all nodes as connected.
        open_timeout: The seconds within which a node must accept a stream.
        prefix: The prefix of this gateway's stream IDs, which distinguishes them from those of other servers.
    """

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
        """The prefix of this gateway's stream IDs.

        Its will message contains the prefix too, so that nodes keep the streams of other servers open.
        """
        transport.subscribe(topics.stream_from_node("+", "+"), self._handle_message)
        transport.subscribe(
            topics.node_will("+"), lambda message: self.node_disconnected(node_of(message.topic))
        )

    async def open(self, node: str, request: StreamRequest) -> Stream:
        """Open a log, exec, attach or port-forward stream to a node.

        Raises:
            ServiceUnavailable: The node is offline or rejects the stream.
            Timeout: The node did not respond.
        """
        if not self._is_connected(node):
            raise ServiceUnavailable(f"node {node} is not connected")
        stream_id = self._prefix + secrets.token_hex(8)
        topic = self._topics.stream_to_node(node, stream_id)
        framed_stream = self._add_stream((node, stream_id), topic)
        try:
            await framed_stream.send_frame(FrameType.OPEN, data=(raw := msgspec.msgpack.encode(request)))
            async with time_limit(self._open_timeout):
                # The node may be switching brokers. Only a log request is repeated, because a command could
                # run twice.
                while (
                    request.kind == "log"
                    and not (await asyncio.wait((framed_stream.accepted,), timeout=REOPEN_SECONDS))[0]
                ):
                    await self._send(topic, Frame(1, FrameType.OPEN, 0, raw).encode())
                await asyncio.shield(framed_stream.accepted)
        except StreamClosed as error:
            raise ServiceUnavailable(f"node {node}: {error.reason}") from error
        except TimeoutError as error:
            await framed_stream.close("timed out")
            raise Timeout(
                f"cannot open a stream (logs, exec, attach or port-forward): node {node} did not "
                f"answer within {self._open_timeout:g}s"
            ) from error
        except asyncio.CancelledError:
            await framed_stream.close("cancelled")
            raise
        return framed_stream

    def node_disconnected(self, node: str) -> None:
        """Abort all log, exec, attach and port-forward streams of a node that has disconnected."""
        self._abort_streams("the node disconnected", node=node)

    def _handle_message(self, message: Message) -> None:
        node = node_of(message.topic)
        stream_id = stream_of(message.topic)
        frame = decode_frame(message)
        framed_stream = self._streams.get((node, stream_id))
        if frame is None:
            return
        if framed_stream is not None:
            framed_stream.handle_frame(frame)
        elif stream_id.startswith(self._prefix):
            self._reset_unknown_stream(self._topics.stream_to_node(node, stream_id), frame)


class StreamServer(_StreamMultiplexer):
    """Accepts log, exec, attach and port-forward streams on a node, and calls `handler` for each."""

    def __init__(self, transport: Transport, topics: Topics, node: str, handler: StreamHandler) -> None:
        super().__init__(transport)
        self._namespaces: dict[FramedStream, str] = {}
        self._topics = topics
        self._node = node
        self._handler = handler
        transport.subscribe(topics.stream_to_node(node, "+"), self._handle_message)
        transport.subscribe(
            topics.hub_will,
            lambda will: self._abort_streams("the server disconnected", prefix=will.payload.decode()),
        )

    def _handle_message(self, message: Message) -> None:
        stream_id = stream_of(message.topic)
        frame = decode_frame(message)
        framed_stream = self._streams.get((self._node, stream_id))
        topic = self._topics.stream_from_node(self._node, stream_id)
        if frame is None:
            return
        if framed_stream is not None:
            framed_stream.handle_frame(frame)
        elif frame.type == FrameType.OPEN and self._group is not None:
            framed_stream = self._add_stream((self._node, stream_id), topic)
            framed_stream.handle_frame(frame)
            self._group.create_task(self._serve(framed_stream, frame.data), name=f"stream-{stream_id}")
        else:
            self._reset_unknown_stream(topic, frame)

    async def _serve(self, framed_stream: FramedStream, raw: bytes) -> None:
        reason = ""
        try:
            if len(self._streams) > MAX_STREAMS:
                raise StreamClosed(  # noqa: TRY301 - reported like a handler's error
                    "too many streams (logs, exec, attach or port-forward) are open on this node"
                )
            request = decode_msgpack(raw, StreamRequest)
            self._admit(framed_stream, request.namespace)
            await framed_stream.send_frame(FrameType.ACCEPT)
            await self._handle(request, framed_stream)
        except asyncio.CancelledError:
            reason = "the node's agent is shutting down"
            raise
        except Exception as error:  # noqa: BLE001 - any handler error is sent to the peer
            reason = error.reason if isinstance(error, StreamClosed) else str(error) or type(error).__name__
            release_frames(error)
        finally:
            self._namespaces.pop(framed_stream, None)
            await framed_stream.close(reason)

    def _admit(self, framed_stream: FramedStream, namespace: str) -> None:
        if sum(each == namespace for each in self._namespaces.values()) >= MAX_NAMESPACE_STREAMS:
            raise StreamClosed(
                "too many streams (logs, exec, attach or port-forward) are open for this namespace"
            )
        self._namespaces[framed_stream] = namespace

    async def _handle(self, request: StreamRequest, framed_stream: FramedStream) -> None:
        """Run the handler of a stream, such as exec, on the node.

        The handler is canceled if it is still running HANDLER_GRACE_SECONDS after the stream ends.
        """
        serving = asyncio.ensure_future(self._handler(request, framed_stream))
        ended = asyncio.ensure_future(framed_stream.ended.wait())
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
