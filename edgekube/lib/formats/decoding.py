"""Decodes untrusted JSON, msgpack and zlib data.

For any input, each decoder either returns a value or raises MalformedData. Its cost is at most proportional
to the length of the input. Other exceptions from the libraries, such as RecursionError for deep nesting, are
converted to MalformedData.
"""

import zlib
from functools import cache
from itertools import accumulate
from typing import Any, TypeVar, cast, overload

import msgspec

from edgekube.lib.errors import EdgekubeError

T = TypeVar("T")

_DECODE_ERRORS = (msgspec.MsgspecError, ValueError, RecursionError, OverflowError, MemoryError)
_NOT_MARKS = bytes(byte for byte in range(256) if byte not in b'[]{}"')
_NOT_SEPARATORS = bytes(byte for byte in range(256) if byte not in b'[{,"')
_DEPTH_CHANGES = bytes(1 if byte in b"[{" else 255 if byte in b"]}" else 0 for byte in range(256))
"""A translation table from each bracket to its change in nesting depth, as a signed byte."""


class MalformedData(EdgekubeError, ValueError):
    """The input has the wrong format or type, is nested too deeply, or expands too much."""


@overload
def decode_json(data: bytes | str) -> Any: ...
@overload
def decode_json(data: bytes | str, shape: type[T]) -> T: ...
def decode_json(data: bytes | str, shape: Any = Any) -> Any:
    """Decode JSON into the type `shape`. Raise MalformedData if the data is invalid."""
    try:
        return msgspec.json.decode(data, type=shape)
    except _DECODE_ERRORS as error:
        raise MalformedData(str(error)) from error


def decode_msgpack(data: bytes, shape: type[T]) -> T:
    """Decode msgpack into the type `shape`. Raise MalformedData if the data is invalid."""
    try:
        return cast("T", _msgpack_decoder(shape).decode(data))  # type: ignore[arg-type]  # a type is hashable
    except _DECODE_ERRORS as error:
        raise MalformedData(str(error)) from error


@cache
def _msgpack_decoder(shape: Any) -> msgspec.msgpack.Decoder[Any]:
    """Return a cached decoder. msgspec takes longer to analyze a non-Struct type than to decode."""
    return msgspec.msgpack.Decoder(shape)


def inflate(data: bytes, limit: int) -> bytes:
    """Decompress a complete zlib stream.

    Raises:
        MalformedData: The stream is invalid or truncated, or it expands to more than `limit` bytes.
    """
    inflater = zlib.decompressobj()
    try:
        found = inflater.decompress(data, limit)
    except zlib.error as error:
        raise MalformedData(f"bad compression in the zlib data: {error}") from error
    if not inflater.eof:
        raise MalformedData(f"compressed data is truncated or expands to more than {limit} bytes")
    return found


def is_nested_deeper(data: bytes, levels: int) -> bool:
    """Return whether valid JSON nests arrays and objects more than `levels` deep."""
    if data.count(b"{") + data.count(b"[") <= levels:
        return False
    steps = _outside_of_strings(data, _NOT_MARKS).translate(_DEPTH_CHANGES)
    return max(accumulate(memoryview(steps).cast("b")), default=0) > levels


def has_more_values(data: bytes, limit: int) -> bool:
    """Return whether JSON has more than `limit` values, without decoding it.

    Empty arrays and objects count as two values.
    """
    if len(data) <= limit or sum(map(data.count, b"[{,")) <= limit:
        return False
    return len(_outside_of_strings(data, _NOT_SEPARATORS)) > limit


def _outside_of_strings(data: bytes, dropped: bytes) -> bytes:
    # After escaped backslashes and quotes are removed, every second piece between quotes is outside a string.
    marks = data.replace(b"\\\\", b"").replace(b'\\"', b"").translate(None, dropped)
    return b"".join(marks.replace(b'""', b"").split(b'"')[::2])
