"""Encodes and decodes the subset of SPDY/3.1 frames that pod streams need (SPDY Draft 3.1).

kubectl tunnels SPDY through a WebSocket (KEP-4006). Only the client opens streams, and flow control is left
to the underlying connection. The code in this module does no I/O.
"""

import struct
import zlib
from collections.abc import Iterator, Mapping
from dataclasses import dataclass

from edgekube.lib.errors import EdgekubeError

VERSION = 3
SYN_STREAM = 1
SYN_REPLY = 2
RST_STREAM = 3
PING = 6
GOAWAY = 7
HEADERS = 8
FIN = 1
MAX_FRAME_BYTES = 64 << 10
"""The maximum size of a control frame. A longer data frame is delivered in parts of this size."""
MAX_HEADER_BYTES = 2 << 10

_WORDS = (
    "options|head|post|put|delete|trace|accept|accept-charset|accept-encoding|accept-language|accept-ranges|"
    "age|allow|"
    "authorization|cache-control|connection|content-base|content-encoding|content-language|content-length|"
    "content-location|content-md5|content-range|content-type|date|etag|expect|expires|from|host|if-match|"
    "if-modified-since|if-none-match|if-range|if-unmodified-since|last-modified|location|max-forwards|pragma|"
    "proxy-authenticate|proxy-authorization|range|referer|retry-after|server|te|trailer|transfer-encoding|"
    "upgrade|"
    "user-agent|vary|via|warning|www-authenticate|method|get|status|200 OK|version|HTTP/1.1|url|public|"
    "set-cookie|"
    "keep-alive|origin"
)
_TAIL = (
    "100101201202205206300302303304305306307402405406407408409410411412413414415416417502504505"
    "203 Non-Authoritative Information204 No Content301 Moved Permanently400 Bad Request401 Unauthorized403 "
    "Forbidden"
    "404 Not Found500 Internal Server Error501 Not Implemented503 Service Unavailable"
    "Jan Feb Mar Apr May Jun Jul Aug Sept Oct Nov Dec 00:00:00 Mon, Tue, Wed, Thu, Fri, Sat, Sun, GMT"
    "chunked,text/html,image/png,image/jpg,image/gif,application/xml,application/xhtml+xml,text/plain,"
    "text/javascript,"
    "publicprivatemax-age=gzip,deflate,sdchcharset=utf-8charset=iso-8859-1,utf-,*,enq=0."
)
DICTIONARY = (
    b"".join(struct.pack(">I", len(word)) + word.encode() for word in _WORDS.split("|")) + _TAIL.encode()
)
"""The zlib dictionary for header blocks (section 2.6.10.1 of the specification)."""


class SpdyError(EdgekubeError):
    """The client violated the SPDY/3.1 protocol."""


@dataclass(frozen=True, slots=True)
class StreamOpened:
    """An event that reports that the client opened a SPDY stream."""

    stream: int
    headers: Mapping[str, str]
    fin: bool


@dataclass(frozen=True, slots=True)
class DataReceived:
    """An event that reports data from the client on a SPDY stream.

    `fin` is True for the stream's last frame.
    """

    stream: int
    data: bytes
    fin: bool


@dataclass(frozen=True, slots=True)
class StreamReset:
    """An event that reports that the client reset a SPDY stream."""

    stream: int


@dataclass(frozen=True, slots=True)
class PingReply:
    """The reply to a client's SPDY PING frame. The caller must send this reply immediately."""

    data: bytes


@dataclass(frozen=True, slots=True)
class GoAway:
    """An event that reports that the client will open no more SPDY streams."""


Event = StreamOpened | DataReceived | StreamReset | PingReply | GoAway


class SpdyConnection:
    """The server side of a SPDY connection, which parses bytes into events and builds replies."""

    def __init__(self) -> None:
        self._buffer = bytearray()
        self._inflate = zlib.decompressobj(zdict=DICTIONARY)
        self._deflate = zlib.compressobj(zdict=DICTIONARY)

    def feed(self, data: bytes) -> list[Event]:
        """Parse bytes from the SPDY client, and return the events of all complete frames.

        Raise SpdyError for an invalid frame.
        """
        return [event for event in self.parse(data) if event is not None]

    def parse(self, data: bytes) -> Iterator[Event | None]:
        """Like `feed`, but parse one frame at a time. Yield None for a frame that has no event."""
        self._buffer += data
        while len(self._buffer) >= 8:
            first, second = struct.unpack_from(">II", self._buffer)
            length = second & 0xFFFFFF
            flags = second >> 24
            rest = max(length - MAX_FRAME_BYTES, 0)
            if rest and first >> 31:
                raise SpdyError(f"SPDY frame of {length} bytes is too large")
            length -= rest
            if len(self._buffer) < 8 + length:
                break
            body = bytes(self._buffer[8 : 8 + length])
            self._buffer[: 8 + length] = struct.pack(">II", first, flags << 24 | rest) if rest else b""
            yield (
                self._control(first, flags, body)
                if first >> 31
                else DataReceived(first, body, bool(flags & FIN) and not rest)
            )

    def _control(self, first: int, flags: int, body: bytes) -> Event | None:
        if (first >> 16) & 0x7FFF != VERSION:
            raise SpdyError("unsupported SPDY version, expected version 3")
        kind = first & 0xFFFF
        if kind == SYN_STREAM and len(body) >= 10:
            return StreamOpened(_stream(body), self._headers(body[10:]), bool(flags & FIN))
        if kind in {SYN_REPLY, HEADERS} and len(body) >= 4:
            self._headers(body[4:])  # Keep the shared compression state in sync.
            return None
        if kind == RST_STREAM and len(body) >= 4:
            return StreamReset(_stream(body))
        if kind == PING:
            return PingReply(_control(PING, 0, body))
        return GoAway() if kind == GOAWAY else None

    def _headers(self, block: bytes) -> dict[str, str]:
        try:
            plain = self._inflate.decompress(block, MAX_HEADER_BYTES)
            (count,) = struct.unpack_from(">I", plain)
            position = 4
            strings = []
            for _ in range(2 * count):
                (size,) = struct.unpack_from(">I", plain, position)
                strings.append(plain[position + 4 : position + 4 + size].decode())
                position += 4 + size
        except (zlib.error, struct.error, UnicodeDecodeError) as error:
            raise SpdyError(f"cannot decode a SPDY header block: {error}") from error
        return {name.lower(): value for name, value in zip(strings[::2], strings[1::2], strict=True)}

    def reply(self, stream: int) -> bytes:
        """Return the SYN_REPLY frame that accepts a stream."""
        block = self._deflate.compress(struct.pack(">I", 0)) + self._deflate.flush(zlib.Z_SYNC_FLUSH)
        return _control(SYN_REPLY, 0, struct.pack(">I", stream) + block)


def _stream(body: bytes) -> int:
    return int.from_bytes(body[:4], "big") & 0x7FFFFFFF


def _control(kind: int, flags: int, body: bytes) -> bytes:
    return struct.pack(">HHI", 0x8000 | VERSION, kind, flags << 24 | len(body)) + body


def data(stream: int, payload: bytes, *, fin: bool = False) -> bytes:
    """Encode a data frame.

    Args:
        stream: The stream ID.
        payload: The data to send.
        fin: Whether this is the last frame that the server sends on the stream.
    """
    return struct.pack(">II", stream, (FIN if fin else 0) << 24 | len(payload)) + payload


def reset(stream: int) -> bytes:
    """Return a RST_STREAM frame that cancels a stream."""
    return _control(RST_STREAM, 0, struct.pack(">II", stream, 5))
