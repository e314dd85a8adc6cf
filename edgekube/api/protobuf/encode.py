"""Encodes JSON trees as Kubernetes protobuf response bodies."""

import struct
from base64 import b64decode
from collections.abc import Callable, Sequence
from datetime import UTC, datetime, timedelta
from functools import cache, lru_cache
from typing import Any

import msgspec

from edgekube.api.errors import NotAcceptable
from edgekube.api.protobuf.decode import MAGIC
from edgekube.api.protobuf.table import Field, FieldTable
from edgekube.lib.clock import parse_datetime
from edgekube.lib.formats.protobuf import BYTES, FIXED64, VARINT, write_bytes, write_number, write_varint

MAX_CACHED_BYTES = 4096
"""The largest JSON size, in bytes, of a field value whose encoding is cached."""
_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
_SECOND = timedelta(seconds=1)


Write = Callable[[Any], bytes]
"""A function that encodes the value of one field, including its tag."""


def encode(tree: dict[str, Any], *, table: FieldTable) -> bytes:
    """Encode a normalized object as a protobuf body.

    Raises:
        NotAcceptable: The object's kind has no protobuf form.
    """
    return b"".join(encode_parts(tree, (), table=table))


def encode_parts(tree: dict[str, Any], extra_items: Sequence[bytes], *, table: FieldTable) -> Sequence[bytes]:
    """Encode an object as a sequence of byte strings that together form a protobuf body.

    Args:
        tree: The normalized object.
        extra_items: Further items of a list object, already encoded by `encode_fields`. They are appended to
            the encoded object, so a protobuf decoder adds them to the items in `tree`.
        table: The protobuf field numbers of the built-in kinds.
    """
    raw = (encode_fields(tree, table=table), *extra_items)
    meta = write_bytes(1, tree["apiVersion"].encode()) + write_bytes(2, tree["kind"].encode())
    head = MAGIC + write_bytes(1, meta) + write_varint(2 << 3 | BYTES) + write_varint(sum(map(len, raw)))
    return (head, *raw, write_bytes(3, b"") + write_bytes(4, b""))


def encode_fields(tree: dict[str, Any], *, table: FieldTable) -> bytes:
    """Encode an object as a protobuf message, without the `runtime.Unknown` envelope.

    Raises:
        NotAcceptable: The object's kind has no protobuf form.
    """
    api_version = tree.get("apiVersion", "")
    kind = tree.get("kind", "")
    message = table.message_of(api_version, kind)
    if message is None:
        raise NotAcceptable(f'kind "{kind}" of version "{api_version}" has no protobuf form')
    return _encoder(message, table).encode(tree)


class _MessageEncoder:
    """Encodes one protobuf message type.

    The encoders for its fields are built on first use, because message types can be recursive.
    """

    def __init__(self, message: str, table: FieldTable) -> None:
        self._fields = table.fields(message).values()
        self._table = table
        self._writers: Sequence[tuple[str, bytes, Write]] = ()
        self._inline = [field.name for field in self._fields if field.kind == "inline"]

    def encode(self, tree: dict[str, Any]) -> bytes:
        if not self._writers:
            self._writers = [(field.name, *_field_writer(field, self._table)) for field in self._fields]
        if self._inline:
            tree = tree | dict.fromkeys(self._inline, tree)
        out: list[bytes] = []
        for name, tag, write in self._writers:
            if name in tree and (value := tree[name]) is not None:
                data = write(value)
                if tag:
                    size = len(data)
                    out += (tag, size.to_bytes() if size < 0x80 else write_varint(size), data)
                else:
                    out.append(data)
        return b"".join(out)


_encoder = cache(_MessageEncoder)


def _field_writer(field: Field, table: FieldTable) -> tuple[bytes, Write]:
    """Return a protobuf tag and a function that encodes the value of a field.

    For a single length-delimited field, such as a string or a message, the function encodes only the content.
    The caller must write the tag and the length before that content.

    For any other field, the returned tag is b"" and the function encodes the whole field.
    """
    if field.repeated or field.kind == "map":
        return b"", _cache_last(_writer(field, table))
    content = _encoder(field.message, table).encode if field.kind == "message" else _WRITERS.get(field.kind)
    return (write_varint(field.number << 3 | BYTES), content) if content else (b"", _writer(field, table))


def _cache_last(write: Write) -> Write:
    """Wrap a protobuf field encoder so that it reuses its last result for an equal value.

    Consecutive list items and watch events usually have the same value in most fields.
    """
    last = (b"", b"")

    def cached_write(value: Any) -> bytes:
        nonlocal last
        # Compare the JSON text, because 1 equals True in Python and the value may be modified later.
        text = msgspec.json.encode(value)
        (last_text, encoded) = last
        if text != last_text:
            encoded = write(value)
            if len(text) <= MAX_CACHED_BYTES:
                last = (text, encoded)
        return encoded

    return cached_write


def _writer(field: Field, table: FieldTable) -> Write:
    number = field.number
    if field.kind == "inline":
        inline = _encoder(field.message, table).encode
        return lambda tree: write_bytes(number, inner) if (inner := inline(tree)) else b""
    if field.kind == "map":
        key, item = (
            _element_writer(table.fields(field.message)[entry_field], table) for entry_field in (1, 2)
        )
        entry = _delimited(number, lambda pair: key(pair[0]) + item(pair[1]))
        return lambda entries: b"".join(map(entry, entries.items()))
    element = _element_writer(field, table)
    return (lambda values: b"".join(map(element, values))) if field.repeated else element


def _element_writer(field: Field, table: FieldTable) -> Write:
    number = field.number
    if field.kind in ("int32", "int64", "bool"):
        tag = write_varint(number << 3 | VARINT)
        return lambda value: tag + write_varint(int(value))
    if field.kind == "double":
        return lambda value: write_varint(number << 3 | FIXED64) + struct.pack("<d", value)
    if field.kind in _WRITERS:
        return _delimited(number, _WRITERS[field.kind])
    write = _delimited(number, _encoder(field.message, table).encode)
    if field.kind == "message":
        return write
    other = next(each.name for each in table.fields(field.message).values() if each.name != "schema")
    return lambda value: write(
        {"schema": value, "allows": True} if isinstance(value, dict) else {other: value}
    )


def _delimited(number: int, content: Callable[[Any], bytes]) -> Write:
    """Return a function that encodes a length-delimited protobuf field."""
    tag = write_varint(number << 3 | BYTES)

    def write(value: Any) -> bytes:
        data = content(value)
        size = len(data)
        return tag + (size.to_bytes() if size < 0x80 else write_varint(size)) + data

    return write


def _int_or_string(value: int | str) -> bytes:
    if isinstance(value, int):
        return write_number(1, 0) + write_number(2, value) + write_bytes(3, b"")
    return write_number(1, 1) + write_number(2, 0) + write_bytes(3, value.encode())


@lru_cache(maxsize=64)
def _time(value: str) -> bytes:
    since = parse_datetime(value) - _EPOCH
    return write_number(1, since // _SECOND) + write_number(2, since.microseconds * 1000)


_WRITERS: dict[str, Callable[[Any], bytes]] = {
    "string": str.encode,
    "bytes": b64decode,
    "quantity": lambda value: write_bytes(1, value.encode()),
    "json": lambda value: write_bytes(1, msgspec.json.encode(value)),
    "strings": lambda value: b"".join(write_bytes(1, item.encode()) for item in value),
    "intstr": _int_or_string,
    "time": _time,
    "microtime": _time,
}
