"""Converts the JSON of objects to Kubernetes protobuf.

A list of pods has hundreds of thousands of fields, so the encoder is designed to run little Python code for
each of them:

- It compiles one function for each message type from the field table, as `dataclasses` does for its methods.
  msgspec decodes the JSON into a matching Struct.
- That Struct leaves most values as JSON text, and the encoder remembers the result for each text. Values
  that objects share, such as the environment of a Deployment's pods, are therefore not even parsed again.
"""

import re
import struct
from base64 import b64decode
from collections.abc import Callable, Iterable, Iterator, Sequence
from datetime import UTC, datetime, timedelta
from functools import lru_cache
from types import GenericAlias
from typing import Any, NamedTuple

import msgspec

from edgekube.api.errors import NotAcceptable
from edgekube.api.protobuf.decode import MAGIC
from edgekube.api.protobuf.table import Field, FieldTable
from edgekube.lib.clock import parse_datetime
from edgekube.lib.formats.protobuf import BYTES, FIXED64, write_bytes, write_number, write_varint

MAX_REMEMBERED_BYTES = 1 << 20
"""The limit on the memory that an encoder uses to remember field values."""
ENTRY_OVERHEAD_BYTES = 200
DISTINCT_FIELDS = frozenset(
    {"metadata", "spec", "status", "items", "managedFields", "conditions"}
    | {"containers", "volumes", "containerStatuses", "state", "running", "podIPs"}
)
"""The messages that are not worth remembering, because they contain names, IDs or timestamps.

Even the replicas of a Deployment differ in their containers and volumes, which name a random token volume.
"""
_ENVELOPE_END = write_bytes(3, b"") + write_bytes(4, b"")
_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
_SECOND = timedelta(seconds=1)

Write = Callable[[Any], bytes]
"""A function that encodes one value."""


class TypeMeta(msgspec.Struct, frozen=True, rename="camel"):
    """The apiVersion and kind of an object."""

    api_version: str = ""
    kind: str = ""


class _Message(NamedTuple):
    shape: Any
    """The Struct type as which the message's JSON is decoded."""
    write: Write
    """Encodes the fields of such a Struct."""
    decode: Callable[[bytes], Any]
    decode_list: Callable[[bytes], Any]


class Encoder:
    """Encodes normalized objects of the built-in kinds. Use an instance in only one thread."""

    def __init__(self, table: FieldTable) -> None:
        self._table = table
        self._messages: dict[str, _Message] = {}
        self._remembered = _RememberedValues()

    def encode(self, text: bytes) -> bytes:
        """Convert an object's JSON to a protobuf body.

        Raises:
            NotAcceptable: The object's kind has no protobuf form.
        """
        meta = msgspec.json.decode(text, type=TypeMeta)
        return b"".join(envelope(meta, [self.fields_writer(meta)(text)]))

    def fields_writer(self, meta: TypeMeta) -> Callable[[bytes], bytes]:
        """Return a function that converts the JSON of a kind to a protobuf message without an envelope.

        Raises:
            NotAcceptable: The kind has no protobuf form.
        """
        name = self._table.message_of(meta.api_version, meta.kind)
        if name is None:
            raise NotAcceptable(f'kind "{meta.kind}" of version "{meta.api_version}" has no protobuf form')
        message = self._message(name)
        return lambda text: message.write(message.decode(text))

    def _message(self, name: str) -> _Message:
        if name not in self._messages:
            shape = msgspec.defstruct("Message", list(self._members(name)), gc=False)
            one, many = (msgspec.json.Decoder(each) for each in (shape, GenericAlias(list, shape)))
            self._messages[name] = _Message(shape, self._compile(name), one.decode, many.decode)
        return self._messages[name]

    def _members(self, name: str) -> Iterator[tuple[str, Any, Any]]:
        """Yield the fields of a message's Struct type, which include those of its inline messages."""
        for field in self._table.fields(name).values():
            if field.kind == "inline":
                yield from self._members(field.message)
                continue
            kind: Any = msgspec.Raw
            if _is_distinct(field):
                shape = self._message(field.message).shape
                kind = (GenericAlias(list, shape) if field.repeated else shape) | None
            elif _is_scalar(field):
                kind = Any
            yield _attribute(field), kind, msgspec.field(default=None, name=field.name)

    def _compile(self, name: str) -> Write:
        """Build the function that encodes a message. Its source depends only on the field table."""
        names: dict[str, Any] = {"__name__": __name__, "remembered": self._remembered}
        names |= {"length": _length, "time": _time}
        lines = ["def write(message):", "    parts = []"]
        for field in self._table.fields(name).values():
            write = f"write_{field.number}"
            append = f"parts += ({_tag(field.number)!r}, length(len(data)), data)"
            if field.kind == "inline":
                names[write] = self._message(field.message).write
                lines.append(f"    if data := {write}(message): {append}")
                continue
            if _is_distinct(field):
                names[write] = self._message(field.message).write
                statement = f"data = {write}(value); {append}"
                if field.repeated:
                    statement = f"for data in map({write}, value): {append}"
            elif field.kind in _DIRECT_CONTENTS and not field.repeated:
                statement = f"data = {_DIRECT_CONTENTS[field.kind]}; {append}"
            elif field.kind == "json" and not field.repeated:
                # Copying the text is faster than looking it up.
                content = f"{_tag(1)!r} + length(len(value)) + value"
                statement = f"if (value := bytes(value)) != b'null': data = {content}; {append}"
            elif _is_scalar(field):
                names[write] = _scalar_writer(field)
                statement = f"parts.append(remembered[{write}, value])"
            else:
                names[write] = self._text_writer(field)
                statement = f"parts.append(remembered[{write}, bytes(value)])"
            lines += (f"    if (value := message.{_attribute(field)}) is not None:", f"        {statement}")
        lines.append("    return b''.join(parts)")
        exec("\n".join(lines), names)  # noqa: S102 - no part of the source comes from a request
        function: Write = names["write"]
        return function

    def _text_writer(self, field: Field) -> Write:
        """Return a function that encodes a field, including its tag, from the field's JSON text."""
        if field.kind == "map":
            item = self._text_writer(self._table.fields(field.message)[2])

            def write(text: bytes) -> bytes:
                entries = (write_bytes(1, key.encode()) + item(value) for key, value in _split(text).items())
                return b"".join([write_bytes(field.number, entry) for entry in entries])

        elif field.kind in _SCALARS:
            scalar = _scalar_writer(field)

            def write(text: bytes) -> bytes:
                value = msgspec.json.decode(text)
                return b"".join(map(scalar, value)) if field.repeated else scalar(value)

        else:
            tag = _tag(field.number)

            def write(text: bytes) -> bytes:
                parts: list[bytes] = []
                for data in self._contents(field, text):
                    parts += (tag, _length(len(data)), data)
                return b"".join(parts)

        return write

    def _contents(self, field: Field, text: bytes) -> Iterable[bytes]:
        """Encode the messages in a field's JSON text. Types are compiled only now, because some recurse."""
        if field.kind == "json":
            values = msgspec.json.decode(text, type=list[msgspec.Raw]) if field.repeated else (text,)
            return [write_bytes(1, bytes(value)) for value in values]
        if field.kind == "union":
            text = self._union_as_message(field, bytes(text))
        message = self._message(field.message)
        return map(message.write, message.decode_list(text) if field.repeated else (message.decode(text),))

    def _union_as_message(self, field: Field, text: bytes) -> bytes:
        if text.startswith(b"{"):
            return b'{"allows":true,"schema":%b}' % text
        other = next(each for each in self._table.fields(field.message).values() if each.name != "schema")
        return b'{"%b":%b}' % (other.name.encode(), text)


class _RememberedValues(dict[tuple[Write, Any], bytes]):
    """Maps a field's writer and a value to the encoded field. It is emptied whenever it is full."""

    size = 0

    def __missing__(self, key: tuple[Write, Any]) -> bytes:
        write, value = key
        is_text = type(value) is bytes
        encoded = b"" if is_text and value == b"null" else write(value)
        # A value that is not JSON text is about as large as its encoding.
        self.size += ENTRY_OVERHEAD_BYTES + len(encoded) + len(value if is_text else encoded)
        self[key] = encoded
        if self.size > MAX_REMEMBERED_BYTES:
            self.clear()
            self.size = 0
        return encoded


def envelope(meta: TypeMeta, fields: Sequence[bytes]) -> Sequence[bytes]:
    """Return the parts of a protobuf body, given the parts of the message that it contains."""
    return (_envelope_start(meta) + _length(sum(map(len, fields))), *fields, _ENVELOPE_END)


def item_as_body(meta: TypeMeta, item: bytes) -> bytes:
    """Return the protobuf body of an object, given its encoding as an item of a list, including the tag."""
    return b"".join((_envelope_start(meta), item[1:], _ENVELOPE_END))


@lru_cache(maxsize=64)
def _envelope_start(meta: TypeMeta) -> bytes:
    kind = write_bytes(1, meta.api_version.encode()) + write_bytes(2, meta.kind.encode())
    return MAGIC + write_bytes(1, kind) + _tag(2)


def _is_distinct(field: Field) -> bool:
    return field.kind == "message" and field.name in DISTINCT_FIELDS


def _is_scalar(field: Field) -> bool:
    return field.kind in _SCALARS and field.kind != "strings" and not field.repeated


def _attribute(field: Field) -> str:
    """Return a Python identifier for a field, whose name may be a keyword or contain `$` or `-`."""
    return "field_" + re.sub(r"\W", "_", field.name)


def _tag(number: int) -> bytes:
    return write_varint(number << 3 | BYTES)


def _scalar_writer(field: Field) -> Write:
    """Return a function that encodes one decoded JSON value of a field, including its tag."""
    content = _CONTENTS.get(field.kind)
    if content is not None:
        tag = _tag(field.number)
        return lambda value: tag + _length(len(data := content(value))) + data
    if field.kind == "double":
        return lambda value: write_varint(field.number << 3 | FIXED64) + struct.pack("<d", value)
    return lambda value: write_number(field.number, int(value))


def _int_or_string(value: int | str) -> bytes:
    if isinstance(value, int):
        return write_number(1, 0) + write_number(2, value) + write_bytes(3, b"")
    return write_number(1, 1) + write_number(2, 0) + write_bytes(3, value.encode())


@lru_cache(maxsize=16)
def _time(value: str) -> bytes:
    """Encode a timestamp. The same few timestamps occur in many fields of an object."""
    since = parse_datetime(value) - _EPOCH
    return write_number(1, since // _SECOND) + write_number(2, since.microseconds * 1000)


_CONTENTS: dict[str, Write] = {
    "string": str.encode,
    "bytes": b64decode,
    "quantity": lambda value: write_bytes(1, value.encode()),
    "strings": lambda value: b"".join(write_bytes(1, item.encode()) for item in value),
    "intstr": _int_or_string,
    "time": _time,
    "microtime": _time,
}
"""The functions that encode the content of a length-delimited field, by the field's kind."""
_DIRECT_CONTENTS = {"string": "value.encode()", "time": "time(value)", "microtime": "time(value)"}
"""The expressions that encode the kinds of values that are not worth remembering."""
_SCALARS = frozenset({"int32", "int64", "bool", "double", *_CONTENTS})
_split = msgspec.json.Decoder(dict[str, msgspec.Raw]).decode
_length = lru_cache(maxsize=2048)(write_varint)
