"""
Decoders of bytes that strangers send: JSON, msgpack and zlib.

Each returns a value or raises MalformedData, whatever the bytes are, and costs no more than a fixed
multiple of their length. What a decoder of the libraries raises besides its own error, RecursionError
for deep nesting above all, ends here.
"""

import zlib
from functools import cache
from itertools import accumulate
from typing import Any, TypeVar, cast, overload

import msgspec

from edgekube.lib.errors import EdgekubeError

T = TypeVar("T")

_REFUSALS = (msgspec.MsgspecError, ValueError, RecursionError, OverflowError, MemoryError)
_NOT_MARKS = bytes(byte for byte in range(256) if byte not in b'[]{}"')
_NOT_SEPARATORS = bytes(byte for byte in range(256) if byte not in b'[{,"')
_STEPS = bytes(1 if byte in b"[{" else 255 if byte in b"]}" else 0 for byte in range(256))
"""What each bracket changes of the depth, as a signed byte."""


class MalformedData(EdgekubeError, ValueError):
    """The bytes are not of the expected format or shape, or are nested or expand too far."""


@overload
def decode_json(data: bytes | str) -> Any: ...
@overload
def decode_json(data: bytes | str, shape: type[T]) -> T: ...
def decode_json(data: bytes | str, shape: Any = Any) -> Any:
    """Return the JSON value, of the type `shape`; raises MalformedData."""
    try:
        return msgspec.json.decode(data, type=shape)
    except _REFUSALS as error:
        raise MalformedData(str(error)) from error


def decode_msgpack(data: bytes, shape: type[T]) -> T:
    """Return the msgpack value of the type `shape`; raises MalformedData."""
    try:
        return cast("T", _msgpack_decoder(shape).decode(data))  # type: ignore[arg-type]  # a type is hashable
    except _REFUSALS as error:
        raise MalformedData(str(error)) from error


@cache
def _msgpack_decoder(shape: Any) -> msgspec.msgpack.Decoder[Any]:
    """Reading a type that is no Struct takes msgspec longer than reading a message."""
    return msgspec.msgpack.Decoder(shape)


def inflate(data: bytes, limit: int) -> bytes:
    """Return what a whole zlib stream stands for, `limit` bytes at most; raises MalformedData."""
    inflater = zlib.decompressobj()
    try:
        found = inflater.decompress(data, limit)
    except zlib.error as error:
        raise MalformedData(f"bad compression: {error}") from error
    if not inflater.eof:
        raise MalformedData(f"compressed data is cut off, or over {limit} bytes")
    return found


def is_nested_deeper(data: bytes, levels: int) -> bool:
    """Tell whether valid JSON has arrays and objects within each other for more than `levels`."""
    if data.count(b"{") + data.count(b"[") <= levels:
        return False
    steps = _outside_of_texts(data, _NOT_MARKS).translate(_STEPS)
    return max(accumulate(memoryview(steps).cast("b")), default=0) > levels


def has_more_values(data: bytes, most: int) -> bool:
    """Tell, without decoding it, whether JSON has more values than `most`; empty arrays and objects count twice."""
    if len(data) <= most or sum(map(data.count, b"[{,")) <= most:
        return False
    return len(_outside_of_texts(data, _NOT_SEPARATORS)) > most


def _outside_of_texts(data: bytes, dropped: bytes) -> bytes:
    # Without escaped backslashes and quotes, every second piece between quotes is outside of texts.
    marks = data.replace(b"\\\\", b"").replace(b'\\"', b"").translate(None, dropped)
    return b"".join(marks.replace(b'""', b"").split(b'"')[::2])
