"""The protobuf encoding of OpenAPI v2 documents, which kubectl and client-go request.

The messages come from gnostic's `openapiv2/OpenAPIv2.proto`, limited to the fields that edgekube publishes.
"""

from collections.abc import Iterator, Sequence
from typing import Annotated, Any

import msgspec

from edgekube.lib.formats import protobuf
from edgekube.lib.formats.protobuf import Message
from edgekube.lib.json_types import JsonObject

_METHODS = ("get", "put", "post", "delete", "patch")
_PATHS_FIELD = 8
_DEFINITIONS_FIELD = 9
"""The numbers of the Document's two large fields, which are encoded entry by entry."""


class _Any(Message, frozen=True):
    yaml: Annotated[str, 2] = ""


class _NamedAny(Message, frozen=True):
    name: Annotated[str, 1] = ""
    value: Annotated[_Any | None, 2] = None


class _TypeItem(Message, frozen=True):
    value: Annotated[tuple[str, ...], 1] = ()


class _Schema(Message, frozen=True):
    ref: Annotated[str, 1] = ""
    format: Annotated[str, 2] = ""
    title: Annotated[str, 3] = ""
    description: Annotated[str, 4] = ""
    default: Annotated[_Any | None, 5] = None
    max_length: Annotated[int, 11] = 0
    min_length: Annotated[int, 12] = 0
    pattern: Annotated[str, 13] = ""
    max_items: Annotated[int, 14] = 0
    min_items: Annotated[int, 15] = 0
    unique_items: Annotated[bool, 16] = False
    required: Annotated[tuple[str, ...], 19] = ()
    enum: Annotated[tuple[_Any, ...], 20] = ()
    additional_properties: Annotated["_SchemaItem | None", 21] = None
    type: Annotated[_TypeItem | None, 22] = None
    items: Annotated["_SchemaItem | None", 23] = None
    properties: Annotated["_NamedSchemas | None", 25] = None
    vendor_extension: Annotated[tuple[_NamedAny, ...], 31] = ()


class _SchemaItem(Message, frozen=True):
    """The AdditionalPropertiesItem, ItemsItem and SchemaItem protobuf messages.

    Each wraps a schema. Only AdditionalPropertiesItem can hold a boolean instead.
    """

    schema: Annotated[_Schema | None, 1] = None
    boolean: Annotated[bool | None, 2] = None


class _NamedSchema(Message, frozen=True):
    name: Annotated[str, 1] = ""
    value: Annotated[_Schema | None, 2] = None


class _NamedSchemas(Message, frozen=True):
    """The Definitions and `Properties` protobuf messages, which both list named schemas."""

    entries: Annotated[tuple[_NamedSchema, ...], 1] = ()


class _BodyParameter(Message, frozen=True):
    name: Annotated[str, 2] = ""
    location: Annotated[str, 3] = ""
    required: Annotated[bool, 4] = False
    schema: Annotated[_Schema | None, 5] = None


class _QueryParameter(Message, frozen=True):
    required: Annotated[bool, 1] = False
    location: Annotated[str, 2] = ""
    name: Annotated[str, 4] = ""
    type: Annotated[str, 6] = ""


class _PathParameter(Message, frozen=True):
    required: Annotated[bool, 1] = False
    location: Annotated[str, 2] = ""
    name: Annotated[str, 4] = ""
    type: Annotated[str, 5] = ""


class _NonBodyParameter(Message, frozen=True):
    query: Annotated[_QueryParameter | None, 3] = None
    path: Annotated[_PathParameter | None, 4] = None


class _Parameter(Message, frozen=True):
    body: Annotated[_BodyParameter | None, 1] = None
    non_body: Annotated[_NonBodyParameter | None, 2] = None


class _ParametersItem(Message, frozen=True):
    parameter: Annotated[_Parameter | None, 1] = None


class _Response(Message, frozen=True):
    description: Annotated[str, 1] = ""
    schema: Annotated[_SchemaItem | None, 2] = None


class _ResponseValue(Message, frozen=True):
    response: Annotated[_Response | None, 1] = None


class _NamedResponseValue(Message, frozen=True):
    name: Annotated[str, 1] = ""
    value: Annotated[_ResponseValue | None, 2] = None


class _Responses(Message, frozen=True):
    response_code: Annotated[tuple[_NamedResponseValue, ...], 1] = ()


class _Operation(Message, frozen=True):
    tags: Annotated[tuple[str, ...], 1] = ()
    operation_id: Annotated[str, 5] = ""
    produces: Annotated[tuple[str, ...], 6] = ()
    consumes: Annotated[tuple[str, ...], 7] = ()
    parameters: Annotated[tuple[_ParametersItem, ...], 8] = ()
    responses: Annotated[_Responses | None, 9] = None
    vendor_extension: Annotated[tuple[_NamedAny, ...], 13] = ()


class _PathItem(Message, frozen=True):
    get: Annotated[_Operation | None, 2] = None
    put: Annotated[_Operation | None, 3] = None
    post: Annotated[_Operation | None, 4] = None
    delete: Annotated[_Operation | None, 5] = None
    patch: Annotated[_Operation | None, 8] = None
    parameters: Annotated[tuple[_ParametersItem, ...], 9] = ()


class _NamedPathItem(Message, frozen=True):
    name: Annotated[str, 1] = ""
    value: Annotated[_PathItem | None, 2] = None


class _Paths(Message, frozen=True):
    path: Annotated[tuple[_NamedPathItem, ...], 2] = ()


class _Info(Message, frozen=True):
    title: Annotated[str, 1] = ""
    version: Annotated[str, 2] = ""


class _Document(Message, frozen=True):
    swagger: Annotated[str, 1] = ""
    info: Annotated[_Info | None, 2] = None


def encode(tree: JsonObject) -> Iterator[bytes]:
    """Yield the parts of gnostic's Document message for a result of `v2.document`."""
    yield protobuf.encode(_Document(tree["swagger"], _Info(tree["info"]["title"], tree["info"]["version"])))
    yield from _field(
        _PATHS_FIELD, [_encode_path(path, msgspec.json.decode(text)) for path, text in tree["paths"].items()]
    )
    yield from _field(
        _DEFINITIONS_FIELD,
        [encode_definition(name, msgspec.json.decode(text)) for name, text in tree["definitions"].items()],
    )


def encode_definition(name: str, schema: JsonObject) -> bytes:
    """Encode one entry of a document's definitions."""
    return protobuf.encode(_named_schemas({name: schema}))


def _encode_path(path: str, item: JsonObject) -> bytes:
    return protobuf.encode(_Paths((_NamedPathItem(path, _path_item(item)),)))


def _field(number: int, parts: Sequence[bytes]) -> Iterator[bytes]:
    yield protobuf.write_varint(number << 3 | protobuf.BYTES) + protobuf.write_varint(sum(map(len, parts)))
    yield from parts


def _path_item(item: JsonObject) -> _PathItem:
    operations = {method: _operation(item[method]) for method in _METHODS if method in item}
    return _PathItem(**operations, parameters=_parameters(item))


def _operation(operation: JsonObject) -> _Operation:
    responses = tuple(
        _NamedResponseValue(code, _ResponseValue(_response(response)))
        for code, response in operation["responses"].items()
    )
    return _Operation(
        tags=tuple(operation["tags"]),
        operation_id=operation["operationId"],
        produces=tuple(operation["produces"]),
        consumes=tuple(operation["consumes"]),
        parameters=_parameters(operation),
        responses=_Responses(responses),
        vendor_extension=_extensions(operation),
    )


def _response(response: JsonObject) -> _Response:
    schema = _SchemaItem(_schema(response["schema"])) if "schema" in response else None
    return _Response(response["description"], schema)


def _parameters(owner: JsonObject) -> tuple[_ParametersItem, ...]:
    return tuple(_ParametersItem(_parameter(parameter)) for parameter in owner.get("parameters", ()))


def _parameter(parameter: JsonObject) -> _Parameter:
    name = parameter["name"]
    location = parameter["in"]
    required = parameter.get("required", False)
    if location == "body":
        return _Parameter(body=_BodyParameter(name, location, required, _schema(parameter["schema"])))
    if location == "query":
        non_body = _NonBodyParameter(query=_QueryParameter(required, location, name, parameter["type"]))
    else:
        non_body = _NonBodyParameter(path=_PathParameter(required, location, name, parameter["type"]))
    return _Parameter(non_body=non_body)


def _named_schemas(schemas: JsonObject) -> _NamedSchemas:
    return _NamedSchemas(tuple(_NamedSchema(name, _schema(schema)) for name, schema in schemas.items()))


def _schema(schema: JsonObject) -> _Schema:
    return _Schema(
        ref=schema.get("$ref", ""),
        format=schema.get("format", ""),
        title=schema.get("title", ""),
        description=schema.get("description", ""),
        default=_any(schema["default"]) if "default" in schema else None,
        max_length=schema.get("maxLength", 0),
        min_length=schema.get("minLength", 0),
        pattern=schema.get("pattern", ""),
        max_items=schema.get("maxItems", 0),
        min_items=schema.get("minItems", 0),
        unique_items=bool(schema.get("uniqueItems")),
        required=_items(schema.get("required", ())),
        enum=tuple(map(_any, _items(schema.get("enum", ())))),
        additional_properties=_additional_properties(schema),
        type=_TypeItem((schema["type"],)) if "type" in schema else None,
        items=_SchemaItem(_schema(schema["items"])) if "items" in schema else None,
        properties=_named_schemas(schema["properties"]) if "properties" in schema else None,
        vendor_extension=_extensions(schema),
    )


def _items(value: Any) -> tuple[Any, ...]:
    """Return the items of a list. Ignore a string, which would become one item per character."""
    return () if isinstance(value, str) else tuple(value)


def _additional_properties(schema: JsonObject) -> _SchemaItem | None:
    if "additionalProperties" not in schema:
        return None
    value = schema["additionalProperties"]
    return _SchemaItem(_schema(value)) if isinstance(value, dict) else _SchemaItem(boolean=bool(value))


def _extensions(owner: JsonObject) -> tuple[_NamedAny, ...]:
    return tuple(_NamedAny(name, _any(value)) for name, value in owner.items() if name.startswith("x-"))


def _any(value: Any) -> _Any:
    # gnostic stores arbitrary values as YAML text, and JSON is valid YAML.
    return _Any(msgspec.json.encode(value).decode())
