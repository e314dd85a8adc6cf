"""
Many streams over one connection: logs, exec, attach, port-forward.

Each stream has two topics, one a direction. Frames are msgpack arrays `[number, type, channel,
data]`, numbered from 1 so that loss is noticed and ends the stream rather than corrupting it.
Flow control is by credit: a side sends no more than WINDOW bytes that the other has not consumed,
so a slow reader bounds the memory of sender, broker and reader, and streams cannot starve each
other. Frames go at most once: a lost connection ends its streams, nothing is ever repeated.
"""

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable
from enum import IntEnum

import msgspec

from edgekube.lib.formats.decoding import MalformedData, decode_msgpack
from edgekube.transport.base import RESIZE, Message, StreamClosed

WINDOW_BYTES = 256 << 10
"""Bytes in one direction that may be under way or unread."""
MAX_FRAME_BYTES = 32 << 10
"""Bytes of one frame at most."""
FRAME_OVERHEAD_BYTES = 64
"""What a frame costs on top of its data, so that empty ones are bounded too."""


CHANNELS = range(RESIZE + 1)


class FrameType(IntEnum):
    """What a frame says; numbers are for ever."""

    OPEN = 1
    """data: a StreamRequest."""
    ACCEPT = 2
    DATA = 3
    CREDIT = 4
    """channel: bytes consumed since the last CREDIT."""
    CLOSE = 5
    """data: the reason; empty when everything went well."""


class Frame(msgspec.Struct, array_like=True, frozen=True):
    """One frame."""

    number: int
    type: int
    channel: int = 0
    data: bytes = b""


def encode_reset(reason: str) -> bytes:
    """Return the frame that ends a stream of which we do not know where it is."""
    return msgspec.msgpack.encode(Frame(0, int(FrameType.CLOSE), 0, reason.encode()))


Send = Callable[[str, bytes], Awaitable[None]]


class FramedStream:
    """One end of a stream; `finished` is called once, when neither side will say anything more."""

    def __init__(self, topic: str, send: Send, on_finished: Callable[[], None]) -> None:
        self.accepted: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._topic = topic
        self._send = send
        self._on_finished = on_finished
        self._out = self._in = 0
        self._credit = WINDOW_BYTES
        self._uncredited = 0
        self._inbox: deque[tuple[int, bytes]] = deque()
        self._inbox_bytes = 0
        """What the inbox's frames cost."""
        self._inbox_changed = asyncio.Event()
        self._credit_available = asyncio.Event()
        self._credit_available.set()
        self._send_lock = asyncio.Lock()
        self._end_reason: StreamClosed | None = None
        self._closed = self._peer_unaware = False
        self.ended = asyncio.Event()
        """Set when the stream has ended, by whichever side."""

    async def send(self, channel: int, data: bytes) -> None:
        """Send; waits while the other side has not consumed enough. Raises StreamClosed."""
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
        """Return the next frame; None: closed cleanly. Raises StreamClosed."""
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
            owed = self._uncredited
            self._uncredited = 0
            await self.send_frame(FrameType.CREDIT, owed)
        return channel, data

    async def close(self, reason: str = "") -> None:
        """End the stream. Harmless twice."""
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
        """Send one frame; without a connection the stream ends."""
        self._out += 1
        await self._send(self._topic, msgspec.msgpack.encode(Frame(self._out, int(kind), channel, data)))

    def handle_frame(self, frame: Frame) -> None:
        """For the multiplexer: a frame arrived."""
        if frame.number == 0 and frame.type == FrameType.CLOSE:
            self.abort(frame.data.decode(errors="replace"))
        if self._end_reason is not None or frame.number <= self._in:
            return
        if frame.number != self._in + 1:
            self._abort_both("frames were lost")
            return
        self._in = frame.number
        match frame.type:
            case FrameType.ACCEPT if not self.accepted.done():
                self.accepted.set_result(None)
            case FrameType.DATA:
                self._handle_data(frame)
            case FrameType.CREDIT if 0 < frame.channel <= WINDOW_BYTES - self._credit:
                self._credit += frame.channel
                self._credit_available.set()
            case FrameType.CREDIT:
                self._abort_both(f"credit for {frame.channel} bytes that were not sent")
            case FrameType.CLOSE:
                self._end(frame.data.decode(errors="replace"))

    def _handle_data(self, frame: Frame) -> None:
        self._inbox_bytes += len(frame.data) + FRAME_OVERHEAD_BYTES
        if self._inbox_bytes > WINDOW_BYTES or frame.channel not in CHANNELS:
            self._abort_both("the other side sends more than it may, or on no channel")
            return
        self._inbox.append((frame.channel, frame.data))
        self._inbox_changed.set()

    def _abort_both(self, reason: str) -> None:
        """End a stream whose frames are not as they must be; `close` tells the peer, which does not know."""
        self._peer_unaware = True
        self.abort(reason)

    def abort(self, reason: str) -> None:
        """For the multiplexer: the stream is broken, without the peer being told."""
        if self._end_reason is None:
            self._end(reason)

    def _end(self, reason: str) -> None:
        self._end_reason = StreamClosed(reason)
        if not self.accepted.done():
            self.accepted.set_exception(self._end_reason)
            self.accepted.exception()  # Nobody may be waiting.
        self.ended.set()
        self._inbox_changed.set()
        self._credit_available.set()
        self._on_finished()


def decode_frame(message: Message) -> Frame | None:
    """Return the frame in a message, None when it is malformed."""
    try:
        return decode_msgpack(message.payload, Frame)
    except MalformedData:
        return None
