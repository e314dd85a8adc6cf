"""The protobuf wire format, and proto3 messages that are declared as Python classes.

Declare a message by subclassing `Message`, and convert it with `encode` and `decode`. The other
functions read and write single fields. `edgekube.api.protobuf` uses them to convert Kubernetes objects
directly to and from JSON trees, following a generated table of field numbers.

Google's `protobuf` package is not used because it would add about 4 MiB to every agent that has a plugin or
a gRPC probe, and because it cannot limit the number of fields that it decodes from an untrusted request.

The format is specified at https://protobuf.dev/programming-guides/encoding/.
"""

from collections.abc import Iterator
from functools import cache
from types import NoneType
from typing import Annotated, Any, NamedTuple, TypeVar, get_args, get_origin, get_type_hints

import msgspec

from edgekube.lib.formats.decoding import MalformedData

# The wire types.
VARINT = 0
FIXED64 = 1
BYTES = 2
FIXED32 = 5

MAX_DEPTH = 64
"""The maximum nesting of messages in untrusted input. No Kubernetes kind comes close to it."""

_UNSIGNED = "unsigned"
UInt64 = Annotated[int, _UNSIGNED]
"""The type of a `uint64` field. A plain `int` field is decoded as a signed number."""


class Message(msgspec.Struct, frozen=True):
    """The base class of all messages. It also serves as the empty message.

    Annotate each field with its number and give it its zero value as the default::

        class Device(Message, frozen=True):
            id: Annotated[str, 1] = ""

    A field can have these types:

    - `str`, `bytes`, `bool`, `int` (for int32, int64 and enums), `UInt64`, or another message.
    - `T | None` for a field with explicit presence, such as a member of a `oneof`. Its zero value is
      encoded too.
    - `tuple[T, ...]` for repeated strings, bytes or messages. Packed numbers are not supported.
    - `dict[str, str]` for a map.
    """


M = TypeVar("M", bound=Message)


class _MapEntry(Message, frozen=True):
    key: Annotated[str | None, 1] = None
    value: Annotated[str | None, 2] = None


class _Field(NamedTuple):
    name: str
    element: Any
    """The type of the value, or of each element if the field is repeated."""
    container: type | None
    """`tuple` for a repeated field, `dict` for a map, and None for a single value."""
    has_presence: bool
    is_unsigned: bool


def encode(message: Message) -> bytes:
    """Serialize a message in the protobuf wire format."""
    parts = []
    for number, field in _fields(type(message)).items():
        value = getattr(message, field.name)
        if value is None or not (value or field.has_presence):
            continue
        if field.container is dict:
            value = [_MapEntry(*entry) for entry in value.items()]
        for item in value if field.container else (value,):
            if field.element is int or field.element is bool:
                parts.append(write_number(number, int(item)))
            elif field.element is str:
                parts.append(write_bytes(number, item.encode()))
            elif field.element is bytes:
                parts.append(write_bytes(number, item))
            else:
                parts.append(write_bytes(number, encode(item)))
    return b"".join(parts)


def decode(data: bytes, message_type: type[M]) -> M:
    """Parse a message, skipping the fields that `message_type` does not declare.

    The cost is proportional to the length of `data`, which the caller must limit.

    Raises:
        MalformedData: The data is not a valid message of this type, or is nested deeper than `MAX_DEPTH`.
    """
    try:
        return _decode(memoryview(data), message_type, depth=0)
    except (MalformedData, UnicodeDecodeError) as error:
        raise MalformedData(f"not a {message_type.__name__}: {error}") from error


def _decode(data: memoryview, message_type: type[M], *, depth: int) -> M:
    if depth > MAX_DEPTH:
        raise MalformedData("proto: message nests too deeply")
    fields = _fields(message_type)
    values: dict[str, Any] = {}
    repeated: dict[_Field, list[Any]] = {}
    for number, wire, raw in records(data):
        if (field := fields.get(number)) is None:
            continue
        if wire != (VARINT if field.element is int or field.element is bool else BYTES):
            raise MalformedData("a protobuf field has the wrong wire type")
        value = _decode_value(raw, field, depth=depth)
        if field.container:
            repeated.setdefault(field, []).append(value)
        else:
            values[field.name] = value
    for field, items in repeated.items():
        if field.container is dict:
            values[field.name] = {entry.key or "": entry.value or "" for entry in items}
        else:
            values[field.name] = tuple(items)
    return message_type(**values)


def _decode_value(raw: int | memoryview, field: _Field, *, depth: int) -> Any:
    if isinstance(raw, int):
        return raw if field.is_unsigned else field.element(signed(raw, 64))
    if field.element is str:
        return str(raw, "utf-8")
    if field.element is bytes:
        return bytes(raw)
    return _decode(raw, field.element, depth=depth + 1)


@cache
def _fields(message_type: type) -> dict[int, _Field]:
    """Read the annotations of a message class, and return its fields by number."""
    fields = {}
    for name, hint in get_type_hints(message_type, include_extras=True).items():
        declared, *markers, number = get_args(hint)
        arguments = get_args(declared)
        origin = get_origin(declared)
        element = arguments[0] if arguments else declared
        fields[number] = _Field(
            name=name,
            element=_MapEntry if origin is dict else element,
            container=origin if origin in (tuple, dict) else None,
            has_presence=NoneType in arguments,
            is_unsigned=_UNSIGNED in markers,
        )
    return fields


def records(data: memoryview) -> Iterator[tuple[int, int, int | memoryview]]:
    """Yield the field number, the wire type and the value of each field in a message.

    The value is an unsigned number for a varint field, and a view of the bytes for any other field.

    Raises:
        MalformedData: The data is truncated or has an invalid tag. The text matches Kubernetes' error.
    """
    at = 0
    size = len(data)
    while at < size:
        tag, at = varint(data, at)
        number = tag >> 3
        wire = tag & 7
        if number == 0:
            raise MalformedData("proto: illegal tag 0")
        if wire == VARINT:
            value, at = varint(data, at)
            yield number, wire, value
            continue
        if wire == BYTES:
            length, at = varint(data, at)
        elif wire in (FIXED64, FIXED32):
            length = 8 if wire == FIXED64 else 4
        else:
            raise MalformedData(f"proto: illegal wireType {wire}")
        if length > size - at:
            raise MalformedData("unexpected EOF")
        yield number, wire, data[at : at + length]
        at += length


def varint(data: memoryview, at: int) -> tuple[int, int]:
    """Read the varint at offset `at`, and return its unsigned 64-bit value and the offset after it.

    Raises:
        MalformedData: The varint is truncated or longer than ten bytes.
    """
    result = 0
    shift = 0
    size = len(data)
    while at < size:
        byte = data[at]
        at += 1
        result |= (byte & 0x7F) << shift
        if byte < 0x80:
            return result & 0xFFFFFFFFFFFFFFFF, at
        shift += 7
        if shift > 63:
            raise MalformedData("proto: integer overflow")
    raise MalformedData("unexpected EOF")


def signed(value: int, bits: int) -> int:
    """Interpret the lowest 32 or 64 bits of a varint as a number in two's complement."""
    value &= (1 << bits) - 1
    return value - (1 << bits) if value >> (bits - 1) else value


def write_varint(value: int) -> bytes:
    """Encode a number as a varint. A negative number is encoded in 64-bit two's complement."""
    if 0 <= value < 0x80:
        return value.to_bytes()
    value &= 0xFFFFFFFFFFFFFFFF
    out = bytearray()
    while value > 0x7F:
        out.append(value & 0x7F | 0x80)
        value >>= 7
    out.append(value)
    return bytes(out)


def write_number(number: int, value: int) -> bytes:
    """Encode a varint field with the given field number."""
    return write_varint(number << 3 | VARINT) + write_varint(value)


def write_bytes(number: int, value: bytes) -> bytes:
    """Encode a length-delimited field with the given field number."""
    return write_varint(number << 3 | BYTES) + write_varint(len(value)) + value
