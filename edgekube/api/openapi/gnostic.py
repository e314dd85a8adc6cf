"""OpenAPI v2 documents as protobuf; field numbers are those of gnostic's openapiv2/OpenAPIv2.proto."""

from collections.abc import Callable, Mapping
from typing import Any

import msgspec

from edgekube.api.protobuf.wire import write_bytes, write_number

Tree = dict[str, Any]
_METHODS = {"get": 2, "put": 3, "post": 4, "delete": 5, "patch": 8}
_PLACES = {"query": (3, 6), "path": (4, 5)}
"""Numbers of a parameter's message, and of `type` in it."""


def encode(tree: Tree) -> bytes:
    """Return the document as gnostic's protobuf."""
    info = _text(1, tree["info"]["title"]) + _text(2, tree["info"]["version"])
    definitions = b"".join(_named(name, _message(schema)) for name, schema in tree["definitions"].items())
    paths = b"".join(
        write_bytes(2, _text(1, path) + write_bytes(2, _path(item))) for path, item in tree["paths"].items()
    )
    return (
        _text(1, tree["swagger"]) + write_bytes(2, info) + write_bytes(8, paths) + write_bytes(9, definitions)
    )


def _path(item: Tree) -> bytes:
    operations = (
        write_bytes(number, _operation(item[name])) for name, number in _METHODS.items() if name in item
    )
    return b"".join(operations) + _parameters(9, item)


def _operation(operation: Tree) -> bytes:
    responses = (_named(code, write_bytes(1, _response(one))) for code, one in operation["responses"].items())
    return b"".join((
        _texts(1, operation["tags"]), _text(5, operation["operationId"]), _texts(6, operation["produces"]),
        _texts(7, operation["consumes"]), _parameters(8, operation), write_bytes(9, b"".join(responses)),
        *(_extension(13, name, value) for name, value in operation.items() if name.startswith("x-")),
    ))  # fmt: skip


def _response(response: Tree) -> bytes:
    return _text(1, response["description"]) + (
        _items(2, response["schema"]) if "schema" in response else b""
    )


def _parameters(number: int, holder: Tree) -> bytes:
    return b"".join(
        write_bytes(number, write_bytes(1, _parameter(one))) for one in holder.get("parameters", ())
    )


def _parameter(one: Tree) -> bytes:
    required = one.get("required", False)
    if one["in"] == "body":
        schema = write_bytes(5, _message(one["schema"]))
        return write_bytes(1, _text(2, one["name"]) + _text(3, "body") + _flag(4, required) + schema)
    place, of_type = _PLACES[one["in"]]
    fields = _flag(1, required) + _text(2, one["in"]) + _text(4, one["name"]) + _text(of_type, one["type"])
    return write_bytes(2, write_bytes(place, fields))


def _extension(number: int, name: str, value: Any) -> bytes:
    return write_bytes(number, _text(1, name) + write_bytes(2, _any(value)))


def _named(name: str, value: bytes) -> bytes:
    """Return an entry of Definitions or Properties: NamedSchema."""
    return write_bytes(1, _text(1, name) + write_bytes(2, value))


def _message(schema: Tree) -> bytes:
    out = bytearray()
    for name, value in schema.items():
        if name in _FIELDS:
            number, write = _FIELDS[name]
            out += write(number, value)
        elif name.startswith("x-"):
            out += _extension(31, name, value)
    return bytes(out)


def _text(number: int, value: str) -> bytes:
    return write_bytes(number, value.encode())


def _any(value: Any) -> bytes:
    """Return an Any by its YAML, which JSON is."""
    return _text(2, msgspec.json.encode(value).decode())


def _type(number: int, value: str) -> bytes:
    return write_bytes(number, _text(1, value))


def _properties(number: int, value: Tree) -> bytes:
    return write_bytes(number, b"".join(_named(name, _message(inner)) for name, inner in value.items()))


def _items(number: int, value: Tree) -> bytes:
    return write_bytes(number, write_bytes(1, _message(value)))


def _more(number: int, value: Any) -> bytes:
    inner = write_bytes(1, _message(value)) if isinstance(value, dict) else write_number(2, int(bool(value)))
    return write_bytes(number, inner)


def _texts(number: int, value: list[str]) -> bytes:
    return b"".join(_text(number, one) for one in value)


def _values(number: int, value: list[Any]) -> bytes:
    return b"".join(write_bytes(number, _any(one)) for one in value)


def _flag(number: int, value: bool) -> bytes:  # noqa: FBT001 - one of many writers of one shape
    return write_number(number, int(value)) if value else b""


_FIELDS: Mapping[str, tuple[int, Callable[[int, Any], bytes]]] = {
    "$ref": (1, _text), "format": (2, _text), "title": (3, _text), "description": (4, _text),
    "default": (5, lambda number, value: write_bytes(number, _any(value))), "maxLength": (11, write_number),
    "minLength": (12, write_number), "pattern": (13, _text), "maxItems": (14, write_number),
    "minItems": (15, write_number), "uniqueItems": (16, _flag), "required": (19, _texts), "enum": (20, _values),
    "additionalProperties": (21, _more), "type": (22, _type), "items": (23, _items), "properties": (25, _properties),
}  # fmt: skip
