"""Decodes untrusted JSON, msgpack and zlib data.

For any input, each decoder either returns a value or raises MalformedData. Its cost is at most proportional
to the length of the input. Other exceptions from the libraries are converted to MalformedData.

No value is nested deeper than `MAX_DEPTH`. The interpreter's recursion limit cannot ensure that. Since Python
3.12, a decoder that is written in C can return a value that is too deep for recursive Python code.
"""

import zlib
from collections.abc import Iterable
from functools import cache
from itertools import accumulate, chain
from typing import Any, TypeVar, cast, overload

import msgspec

from edgekube.lib.errors import EdgekubeError
from edgekube.lib.formats.depth import MAX_DEPTH, TOO_DEEP_MESSAGE

T = TypeVar("T")

_DECODE_ERRORS = (msgspec.MsgspecError, ValueError, RecursionError, OverflowError, MemoryError)
_CONTAINERS = (msgspec.Struct, dict, list, tuple, set, frozenset)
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
        if not is_nested_deeper(data.encode() if isinstance(data, str) else data, MAX_DEPTH):
            return msgspec.json.decode(data, type=shape)
    except _DECODE_ERRORS as error:
        raise MalformedData(str(error)) from error
    raise MalformedData(TOO_DEEP_MESSAGE)


def decode_msgpack(data: bytes, shape: type[T]) -> T:
    """Decode msgpack into the type `shape`. Raise MalformedData if the data is invalid."""
    try:
        value = _msgpack_decoder(shape).decode(data)  # type: ignore[arg-type]  # a type is hashable
    except _DECODE_ERRORS as error:
        raise MalformedData(str(error)) from error
    # The depth of encoded msgpack could only be measured in a slow loop over all of its values, including the
    # unknown fields that msgspec skips. So the result is measured instead.
    if len(data) > MAX_DEPTH and _is_value_nested_deeper(value, MAX_DEPTH):
        raise MalformedData(TOO_DEEP_MESSAGE)
    return cast("T", value)


@cache
def _msgpack_decoder(shape: Any) -> msgspec.msgpack.Decoder[Any]:
    """Return a cached decoder. msgspec takes longer to analyze a non-Struct type than to decode."""
    return msgspec.msgpack.Decoder(shape)


def _is_value_nested_deeper(value: object, levels: int) -> bool:
    """Return whether a decoded value nests collections and structs more than `levels` deep."""
    values = [value]
    for _ in range(levels + 1):
        containers = [each for each in values if isinstance(each, _CONTAINERS)]
        if not containers:
            return False
        values = list(chain.from_iterable(map(_members, containers)))
    return True


def _members(container: Any) -> Iterable[object]:
    if isinstance(container, msgspec.Struct):
        return msgspec.structs.astuple(container)
    return chain(container, container.values()) if isinstance(container, dict) else container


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
    if len(data) <= levels or data.count(b"{") + data.count(b"[") <= levels:
        return False
    steps = _outside_of_strings(data, _NOT_MARKS).translate(_DEPTH_CHANGES)
    return max(accumulate(memoryview(steps).cast("b")), default=0) > levels


def has_more_values(data: bytes, limit: int) -> bool:
    """Return whether JSON has more than `limit` values, without decoding it.

    Empty arrays and objects count as two values.
    """
    if len(data) <= limit or sum(map(data.count, b"[{,")) <= limit:
        return False
    return len(separators_of(data)) > limit


def separators_of(data: bytes) -> bytes:
    """Return the commas and opening brackets of JSON, except those in strings. Each value follows one."""
    return _outside_of_strings(data, _NOT_SEPARATORS)


def _outside_of_strings(data: bytes, dropped: bytes) -> bytes:
    # After escaped backslashes and quotes are removed, every second piece between quotes is outside a string.
    marks = data.replace(b"\\\\", b"").replace(b'\\"', b"").translate(None, dropped)
    return b"".join(marks.replace(b'""', b"").split(b'"')[::2])
