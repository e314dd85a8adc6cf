"""Implements one end of a stream (logs, exec, attach or port-forward) on top of MQTT messages.

Each stream has two topics, one for each direction. A frame is the msgpack array `[number, type, channel,
data]`. Frames are numbered from 1, so a lost frame is detected and ends the stream instead of corrupting it.

Flow control is based on credit. A sender has at most WINDOW_BYTES outstanding that the receiver has not
consumed. A slow reader therefore uses bounded memory in the sender, the broker and the receiver, and streams
cannot starve each other.

Frames are sent at most once and are never repeated. A lost connection ends all of its streams.

The msgpack package encodes the frames. It needs 0.6 MiB, so a node imports it only for its first stream.
"""

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable
from enum import IntEnum
from typing import NamedTuple, NoReturn

from edgekube.protocol.base import RESIZE, Message, StreamClosed

WINDOW_BYTES = 256 << 10
"""The maximum amount of data in one direction that is in transit or unread."""
MAX_FRAME_BYTES = 32 << 10
"""The maximum amount of data in one DATA frame."""
MAX_PAYLOAD_BYTES = 4 << 20
"""The maximum size of any encoded frame. An OPEN frame contains a whole command line."""
FRAME_OVERHEAD_BYTES = 64
"""The credit that a frame costs in addition to its data, which also limits the number of empty frames."""


CHANNELS = range(RESIZE + 1)


class FrameType(IntEnum):
    """The type of a frame in a log, exec, attach or port-forward stream.

    The numbers are part of the protocol and must never change.
    """

    OPEN = 1
    """Opens the stream. `data` contains a StreamRequest."""
    ACCEPT = 2
    DATA = 3
    CREDIT = 4
    """Grants credit. `channel` contains the number of bytes consumed since the last CREDIT."""
    CLOSE = 5
    """Closes the stream. `data` contains the reason, and is empty after a normal end."""


class Frame(NamedTuple):
    """One frame of a log, exec, attach or port-forward stream.

    `number` counts the frames in one direction, starting at 1.
    """

    number: int
    type: int
    channel: int = 0
    data: bytes = b""

    def encode(self) -> bytes:
        """Return the payload of the frame's MQTT message."""
        import msgpack  # noqa: PLC0415 - only for a stream

        return bytes(msgpack.packb(self, buf_size=len(self.data) + FRAME_OVERHEAD_BYTES))


def encode_reset(reason: str) -> bytes:
    """Encode a CLOSE frame that the receiver accepts without checking its sequence number."""
    return Frame(0, FrameType.CLOSE, 0, reason.encode()).encode()


Send = Callable[[str, bytes], Awaitable[None]]


class FramedStream:
    """One end of a log, exec, attach or port-forward stream.

    It numbers the frames and applies flow control.

    Args:
        topic: The MQTT topic on which this end publishes its frames.
        send: Publishes a payload on a topic.
        on_finished: Called once when the stream has ended.
    """

    def __init__(self, topic: str, send: Send, on_finished: Callable[[], None]) -> None:
        self.accepted: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._topic = topic
        self._send = send
        self._on_finished = on_finished
        self._last_sent_number = self._last_received_number = 0
        self._credit = WINDOW_BYTES
        self._uncredited = 0
        self._inbox: deque[tuple[int, bytes]] = deque()
        self._inbox_bytes = 0
        """The credit that the unread frames use, in bytes."""
        self._inbox_changed = asyncio.Event()
        self._credit_available = asyncio.Event()
        self._credit_available.set()
        self._send_lock = asyncio.Lock()
        self._end_reason: StreamClosed | None = None
        self._closed = self._peer_unaware = False
        self.ended = asyncio.Event()
        """Set when either side has ended the stream."""

    async def send(self, channel: int, data: bytes) -> None:
        """Send data on one of the stream's channels. Wait if the other end has too much unread data.

        Raises:
            StreamClosed: The stream has ended.
        """
        async with self._send_lock:
            for start in range(0, max(len(data), 1), MAX_FRAME_BYTES):
                chunk = data[start : start + MAX_FRAME_BYTES]
                cost = len(chunk) + FRAME_OVERHEAD_BYTES
                while self._credit < cost and self._end_reason is None:
                    self._credit_available.clear()
                    await self._credit_available.wait()
                if self._end_reason is not None:
                    raise StreamClosed(self._end_reason.reason or "closed")
                self._credit -= cost
                await self.send_frame(FrameType.DATA, channel, chunk)

    async def receive(self) -> tuple[int, bytes] | None:
        """Return the stream's next (channel number, data) frame, or None after a normal close.

        Raises:
            StreamClosed: The stream ended with an error.
        """
        while not self._inbox:
            if self._end_reason is not None:
                if self._end_reason.reason and not self._closed:
                    raise StreamClosed(self._end_reason.reason)
                return None
            self._inbox_changed.clear()
            await self._inbox_changed.wait()
        channel, data = self._inbox.popleft()
        cost = len(data) + FRAME_OVERHEAD_BYTES
        self._inbox_bytes -= cost
        self._uncredited += cost
        if self._uncredited >= WINDOW_BYTES // 2 and self._end_reason is None:
            credit = self._uncredited
            self._uncredited = 0
            await self.send_frame(FrameType.CREDIT, credit)
        return channel, data

    async def close(self, reason: str = "") -> None:
        """Close the stream and notify the peer. Closing it again has no effect."""
        if self._closed:
            return
        self._closed = True
        if self._end_reason is None:
            self._end(reason)
            await self.send_frame(FrameType.CLOSE, data=reason.encode())
        elif self._peer_unaware:
            await self._send(self._topic, encode_reset(self._end_reason.reason))
        self._inbox.clear()

    async def send_frame(self, kind: FrameType, channel: int = 0, data: bytes = b"") -> None:
        """Send one frame of the stream with the next sequence number.

        If there is no connection to the MQTT broker, the stream ends.

        Args:
            kind: The type of the frame.
            channel: For a DATA frame, the channel number. For a CREDIT frame, the number of additional bytes
                that the peer may send.
            data: The content, whose meaning depends on `kind`.
        """
        self._last_sent_number += 1
        await self._send(self._topic, Frame(self._last_sent_number, kind, channel, data).encode())

    def handle_frame(self, frame: Frame) -> None:
        """Process a frame (data, flow control credit, accept or close) from the stream's other end."""
        if frame.number == 0 and frame.type == FrameType.CLOSE:
            self.abort(frame.data.decode(errors="replace"))
        if self._end_reason is not None or frame.number <= self._last_received_number:
            return
        if frame.number != self._last_received_number + 1:
            self._abort_both(
                "frames of the stream were lost between the node and the server. Run the command again"
            )
            return
        self._last_received_number = frame.number
        match frame.type:
            case FrameType.ACCEPT if not self.accepted.done():
                self.accepted.set_result(None)
            case FrameType.DATA:
                self._handle_data(frame)
            case FrameType.CREDIT if 0 < frame.channel <= WINDOW_BYTES - self._credit:
                self._credit += frame.channel
                self._credit_available.set()
            case FrameType.CREDIT:
                self._abort_both(
                    f"the peer granted flow control credit for {frame.channel} bytes that were not sent"
                )
            case FrameType.CLOSE:
                self._end(frame.data.decode(errors="replace"))

    def _handle_data(self, frame: Frame) -> None:
        self._inbox_bytes += len(frame.data) + FRAME_OVERHEAD_BYTES
        if self._inbox_bytes > WINDOW_BYTES or frame.channel not in CHANNELS:
            self._abort_both("the peer exceeded the flow control window or used an invalid channel")
            return
        self._inbox.append((frame.channel, frame.data))
        self._inbox_changed.set()

    def _abort_both(self, reason: str) -> None:
        """End the stream after a protocol error. The other end is notified when `close` is called."""
        self._peer_unaware = True
        self.abort(reason)

    def abort(self, reason: str) -> None:
        """End a broken stream without notifying the other end."""
        if self._end_reason is None:
            self._end(reason)

    def _end(self, reason: str) -> None:
        self._end_reason = StreamClosed(reason)
        if not self.accepted.done():
            self.accepted.set_exception(self._end_reason)
            self.accepted.exception()  # Mark it as retrieved, because there may be no waiter.
        self.ended.set()
        self._inbox_changed.set()
        self._credit_available.set()
        self._on_finished()


def _reject_array(_items: list[object]) -> NoReturn:
    """Stop at the first nested array, because a hostile frame could contain millions of them."""
    raise ValueError("a field of a frame is an array")


def decode_frame(message: Message) -> Frame | None:
    """Decode the stream frame in an MQTT message. Return None if the frame is malformed."""
    import msgpack  # noqa: PLC0415 - only for a stream

    unpacker = msgpack.Unpacker(
        read_size=MAX_FRAME_BYTES + FRAME_OVERHEAD_BYTES,
        max_buffer_size=MAX_PAYLOAD_BYTES,
        max_array_len=len(Frame._fields),
        list_hook=_reject_array,
        max_map_len=0,
        max_str_len=0,
        max_ext_len=0,
    )
    try:
        unpacker.feed(message.payload)
        length = unpacker.read_array_header()
        frame = Frame._make(unpacker.unpack() for _ in Frame._fields)
    except (msgpack.UnpackException, ValueError):
        return None
    has_no_extra_data = length == len(frame) and unpacker.tell() == len(message.payload)
    return frame if has_no_extra_data and tuple(map(type, frame)) == (int, int, int, bytes) else None
