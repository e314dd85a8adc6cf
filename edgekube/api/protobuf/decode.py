"""Decodes Kubernetes protobuf request bodies to JSON trees."""

import math
import struct
from base64 import b64encode
from collections.abc import Callable, Iterator
from datetime import UTC, datetime, timedelta
from typing import Any

from edgekube.api.errors import BadRequest, RequestEntityTooLarge
from edgekube.api.protobuf.table import TYPE_META, Field, FieldTable
from edgekube.lib.clock import format_micro_time, format_time
from edgekube.lib.formats.decoding import MalformedData, decode_json
from edgekube.lib.formats.protobuf import BYTES, FIXED64, MAX_DEPTH, VARINT, records, signed, varint

MAGIC = b"k8s\x00"
MAX_FIELDS = 450_000
"""The maximum number of fields in a body.

It is three times the limit for JSON values, because Go clients also send empty fields.
"""
_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
_ABSENT: Any = object()


class _Reader:
    """Reads the fields of one protobuf request body, and limits how many fields it may have.

    Fields are counted while they are read, because unknown and duplicate fields do not appear in the decoded
    object.
    """

    def __init__(self, table: FieldTable, max_fields: int) -> None:
        self.table = table
        self._left = max_fields

    def count(self, fields: int) -> None:
        self._left -= fields
        if self._left < 0:
            raise RequestEntityTooLarge(
                "the protobuf request body has too many fields. Send a smaller object"
            )

    def records(self, data: memoryview) -> Iterator[tuple[int, int, int | memoryview]]:
        for record in records(data):
            self.count(1)
            yield record


def decode(body: bytes, *, table: FieldTable, max_fields: int = MAX_FIELDS) -> dict[str, Any]:
    """Decode a protobuf body to a JSON tree that includes `apiVersion` and `kind`.

    A body consists of "k8s", a zero byte and a `runtime.Unknown` message. The fields of that message are the
    type metadata (1), the encoded object (2), the content encoding (3) and the content type (4).

    Args:
        body: The request body.
        table: The field numbers of the built-in kinds.
        max_fields: The maximum number of protobuf fields in the body, including nested ones.

    Raises:
        BadRequest: The body is malformed.
        RequestEntityTooLarge: The body has more than `max_fields` fields.
    """
    try:
        return _envelope(body, _Reader(table, max_fields), 0)
    except MalformedData as error:
        raise BadRequest(str(error)) from error
    except RecursionError as error:
        raise BadRequest("proto: message nests too deeply") from error


def _envelope(body: bytes | memoryview, reader: _Reader, depth: int) -> dict[str, Any]:
    data = memoryview(body)
    if data[:4] != MAGIC:
        raise BadRequest(
            "provided data does not appear to be a protobuf message, expected prefix [107 56 115 0]"
        )
    parts: dict[int, memoryview] = {}
    for number, wire, value in reader.records(data[4:]):
        if number <= 4:
            parts[number] = _bytes(value, wire)
    meta = _message(parts.get(1, memoryview(b"")), TYPE_META, reader, depth)
    api_version = meta.get("apiVersion", "")
    kind = meta.get("kind", "")
    raw = parts.get(2, memoryview(b""))
    if parts.get(3):
        raise BadRequest("proto: the content encoding of the object is not supported")
    if bytes(parts.get(4, b"")) == b"application/json":
        tree = _json(raw, reader, depth)
    else:
        message = reader.table.message_of(api_version, kind)
        if message is None:
            raise BadRequest(f'no kind "{kind}" is registered for version "{api_version}"')
        tree = _message(raw, message, reader, depth)
    if not isinstance(tree, dict):
        raise BadRequest("proto: the embedded value is not a JSON object")
    return {"kind": kind, "apiVersion": api_version, **tree}


def _message(data: memoryview, message: str, reader: _Reader, depth: int) -> dict[str, Any]:
    if depth > MAX_DEPTH:
        raise BadRequest("proto: message nests too deeply")
    fields = reader.table.fields(message)
    tree: dict[str, Any] = {}
    for number, wire, value in reader.records(data):
        field = fields.get(number)
        if field is None:
            continue
        if field.repeated:
            tree.setdefault(field.name, []).extend(_elements(field, wire, value, reader, depth))
        elif field.kind == "inline":
            tree.update(_message(_bytes(value, wire), field.message, reader, depth + 1))
        elif field.kind == "map":
            key, element = _entry(_bytes(value, wire), field, reader, depth)
            tree.setdefault(field.name, {})[key] = element
        else:
            read = _value(field, wire, value, reader, depth)
            if read is _ABSENT or (not field.keeps_zero and read in ("", 0, False)):
                tree.pop(field.name, None)
            else:
                tree[field.name] = read
    return tree


def _elements(field: Field, wire: int, value: int | memoryview, reader: _Reader, depth: int) -> list[Any]:
    if wire == BYTES and isinstance(value, memoryview) and field.kind in ("int32", "int64", "bool"):
        packed = []
        at = 0
        while at < len(value):
            reader.count(1)
            number, at = varint(value, at)
            packed.append(_number(field.kind, number))
        return packed
    element = _value(field, wire, value, reader, depth)
    if element is _ABSENT:
        return [None] if field.kind == "json" else []
    return [element]


def _entry(data: memoryview, field: Field, reader: _Reader, depth: int) -> tuple[str, Any]:
    fields = reader.table.fields(field.message)
    found: dict[int, Any] = {1: ""}
    for number, wire, value in reader.records(data):
        if number in (1, 2):
            found[number] = _value(fields[number], wire, value, reader, depth)
    if 2 not in found:
        kind = fields[2].kind
        found[2] = _value(
            fields[2],
            VARINT if kind in _NUMBERS else BYTES,
            0 if kind in _NUMBERS else memoryview(b""),
            reader,
            depth,
        )
    return found[1], None if found[2] is _ABSENT else found[2]


def _value(field: Field, wire: int, value: int | memoryview, reader: _Reader, depth: int) -> Any:
    kind = field.kind
    if kind in _NUMBERS:
        if wire != VARINT or not isinstance(value, int):
            raise BadRequest(f"proto: wrong wireType = {wire} for field {field.name}")
        return _number(kind, value)
    if kind == "double":
        return _double(value, wire)
    data = _bytes(value, wire)
    if kind == "union":
        members = _message(data, field.message, reader, depth + 1)
        return members.get("schema", next(iter(members.values()), _ABSENT))
    if kind == "message":
        return _message(data, field.message, reader, depth + 1)
    if kind == "json":
        return _json(_first_bytes(data, reader), reader, depth)
    return _READERS[kind](data, reader)


_NUMBERS = frozenset({"int32", "int64", "bool"})


def _number(kind: str, value: int) -> int | bool:
    if kind == "bool":
        return value != 0
    return signed(value, 32 if kind == "int32" else 64)


def _double(value: int | memoryview, wire: int) -> float:
    if wire != FIXED64 or isinstance(value, int):
        raise BadRequest(f"proto: wrong wireType = {wire} for a double")
    number: float = struct.unpack("<d", value)[0]
    if not math.isfinite(number):
        raise BadRequest(f"proto: the number {number} cannot be represented in JSON")
    return int(number) if number.is_integer() and abs(number) < 2**63 else number


def _bytes(value: int | memoryview, wire: int) -> memoryview:
    if wire != BYTES or isinstance(value, int):
        raise BadRequest(f"proto: wrong wireType = {wire} for a length-delimited field")
    return value


def _text(data: memoryview) -> str:
    try:
        return str(data, "utf-8")
    except UnicodeDecodeError as error:
        raise BadRequest("proto: string field contains invalid UTF-8") from error


def _first_bytes(data: memoryview, reader: _Reader) -> memoryview:
    found = memoryview(b"")
    for number, wire, value in reader.records(data):
        if number == 1:
            found = _bytes(value, wire)
    return found


def _json(data: memoryview, reader: _Reader, depth: int) -> Any:
    if not data:
        return _ABSENT
    if data[:4] == MAGIC:
        if depth > MAX_DEPTH:
            raise BadRequest("proto: message nests too deeply")
        return _envelope(data, reader, depth + 1)
    reader.count(sum(map(bytes(data).count, b",[{")))
    try:
        return decode_json(bytes(data))
    except MalformedData as error:
        raise BadRequest(f"proto: embedded JSON is malformed: {error}") from error


def _quantity(data: memoryview, reader: _Reader) -> str:
    return _text(_first_bytes(data, reader)) or "0"


def _int_or_string(data: memoryview, reader: _Reader) -> int | str:
    found: dict[int, int | memoryview] = {}
    for number, wire, value in reader.records(data):
        if wire != (BYTES if number == 3 else VARINT):
            raise BadRequest(f"proto: wrong wireType = {wire} for field IntOrString")
        found[number] = value
    if found.get(1, 0):
        text = found.get(3, memoryview(b""))
        return _text(text) if isinstance(text, memoryview) else ""
    whole = found.get(2, 0)
    return signed(whole, 32) if isinstance(whole, int) else 0


def _strings(data: memoryview, reader: _Reader) -> list[str]:
    return [_text(_bytes(value, wire)) for number, wire, value in reader.records(data) if number == 1]


def _datetime(data: memoryview, reader: _Reader) -> datetime | None:
    found = {1: 0, 2: 0}
    for number, wire, value in reader.records(data):
        if wire != VARINT or not isinstance(value, int):
            raise BadRequest(f"proto: wrong wireType = {wire} for field Time")
        found[number] = signed(value, 64)
    if not found[1] and not found[2]:
        return None
    try:
        return _EPOCH + timedelta(seconds=found[1], microseconds=found[2] // 1000)
    except OverflowError as error:
        raise BadRequest("proto: time is out of range") from error


def _time(data: memoryview, reader: _Reader) -> Any:
    timestamp = _datetime(data, reader)
    return format_time(timestamp) if timestamp else _ABSENT


def _micro_time(data: memoryview, reader: _Reader) -> Any:
    timestamp = _datetime(data, reader)
    return format_micro_time(timestamp) if timestamp else _ABSENT


_READERS: dict[str, Callable[[memoryview, _Reader], Any]] = {
    "string": lambda data, _: _text(data),
    "bytes": lambda data, _: b64encode(data).decode(),
    "quantity": _quantity,
    "intstr": _int_or_string,
    "strings": _strings,
    "time": _time,
    "microtime": _micro_time,
}
