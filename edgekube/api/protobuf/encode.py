"""Encoding of JSON trees as protobuf bodies."""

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

KEPT_BYTES = 4096
"""Bytes of JSON up to which a field's last value is kept."""
_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
_SECOND = timedelta(seconds=1)


Write = Callable[[Any], bytes]
"""Encodes the value of one field, with its tag."""


def encode(tree: dict[str, Any], *, table: FieldTable) -> bytes:
    """Return the body of a normalised object; raise NotAcceptable if its kind has no protobuf form."""
    return b"".join(encode_parts(tree, (), table=table))


def encode_parts(tree: dict[str, Any], more: Sequence[bytes], *, table: FieldTable) -> Sequence[bytes]:
    """Return a body in parts; `more` are further items of a list, from `encode_fields`: a repeated field simply goes on."""
    raw = (encode_fields(tree, table=table), *more)
    meta = write_bytes(1, tree["apiVersion"].encode()) + write_bytes(2, tree["kind"].encode())
    head = MAGIC + write_bytes(1, meta) + write_varint(2 << 3 | BYTES) + write_varint(sum(map(len, raw)))
    return (head, *raw, write_bytes(3, b"") + write_bytes(4, b""))


def encode_fields(tree: dict[str, Any], *, table: FieldTable) -> bytes:
    """Return an object's message without the envelope; raises NotAcceptable."""
    api_version = tree.get("apiVersion", "")
    kind = tree.get("kind", "")
    message = table.message_of(api_version, kind)
    if message is None:
        raise NotAcceptable(f'kind "{kind}" of version "{api_version}" has no protobuf form')
    return _encoder(message, table).encode(tree)


class _MessageEncoder:
    """The encoder of one message, compiled with its first value: messages may hold themselves."""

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
    """Return the tag of a single length-delimited field and what encodes its content; of others b"" and their writer."""
    if field.repeated or field.kind == "map":
        return b"", _keeping_last(_writer(field, table))
    content = _encoder(field.message, table).encode if field.kind == "message" else _WRITERS.get(field.kind)
    return (write_varint(field.number << 3 | BYTES), content) if content else (b"", _writer(field, table))


def _keeping_last(write: Write) -> Write:
    """Reuse a field's last encoding: neighbours in a list, and one event and the next, have most of them alike."""
    last = (b"", b"")

    def kept(value: Any) -> bytes:
        nonlocal last
        # Compared as JSON: to Python 1 equals True, and the value may be changed later.
        text = msgspec.json.encode(value)
        (known, encoded) = last
        if text != known:
            encoded = write(value)
            if len(text) <= KEPT_BYTES:
                last = (text, encoded)
        return encoded

    return kept


def _writer(field: Field, table: FieldTable) -> Write:
    number = field.number
    if field.kind == "inline":
        inline = _encoder(field.message, table).encode
        return lambda tree: write_bytes(number, inner) if (inner := inline(tree)) else b""
    if field.kind == "map":
        key, item = (_element_writer(table.fields(field.message)[place], table) for place in (1, 2))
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
    """Return the writer of a length-delimited field."""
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
