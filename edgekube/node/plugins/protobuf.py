"""
proto3 messages as Structs whose fields are annotated with their numbers.

Fields are str, int, bool, dict[str, str], messages (`M | None`), and tuples of strings or messages.
"""

from functools import cache
from types import UnionType
from typing import Any, TypeVar, get_args, get_origin, get_type_hints

import msgspec

from edgekube.api.errors import BadRequest
from edgekube.api.protobuf.wire import records, signed, write_bytes, write_number
from edgekube.lib.decoding import MalformedData


class Message(msgspec.Struct, frozen=True):
    """A message; by itself the empty one."""


M = TypeVar("M", bound=Message)


def encode(message: Message) -> bytes:
    """Return a message's bytes."""
    fields = ((number, getattr(message, name)) for number, (name, _) in _fields(type(message)).items())
    return b"".join(_field(number, value) for number, value in fields if value)


def decode(data: bytes, shape: type[M]) -> M:
    """Return the message in `data`, without fields that are not known here; raises MalformedData."""
    try:
        return msgspec.convert(_value(memoryview(data), shape), shape)
    except (BadRequest, ValueError, msgspec.ValidationError) as error:
        raise MalformedData(f"not a {shape.__name__}: {error}") from error


@cache
def _fields(shape: type) -> dict[int, tuple[str, Any]]:
    hints = {name: get_args(hint) for name, hint in get_type_hints(shape, include_extras=True).items()}
    return {number: (name, kind) for name, (kind, number) in hints.items()}


def _field(number: int, value: Any) -> bytes:
    match value:
        case int():
            return write_number(number, value)
        case str():
            return write_bytes(number, value.encode())
        case tuple():
            return b"".join(_field(number, item) for item in value)
        case dict():
            return b"".join(
                write_bytes(number, _field(1, key) + _field(2, item)) for key, item in value.items()
            )
    return write_bytes(number, encode(value))


def _value(raw: int | memoryview, kind: Any) -> Any:
    if isinstance(raw, int) != (kind in {int, bool}):
        raise ValueError("wrong wire type")
    if isinstance(raw, int):
        return kind(signed(raw, 64))
    if kind is str:
        return str(raw, "utf-8")
    if get_origin(kind) is dict:
        entry = {number: _value(item, str) for number, _, item in records(raw)}
        return {entry.get(1, ""): entry.get(2, "")}
    fields = _fields(get_args(kind)[0] if isinstance(kind, UnionType) else kind)
    tree: dict[str, Any] = {}
    for number, _, item in records(raw):
        name, inner = fields.get(number, ("", None))
        if get_origin(inner) is tuple:
            tree.setdefault(name, []).append(_value(item, get_args(inner)[0]))
        elif get_origin(inner) is dict:
            tree.setdefault(name, {}).update(_value(item, inner))
        elif name:
            tree[name] = _value(item, inner)
    return tree
