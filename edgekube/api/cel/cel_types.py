"""Derives CEL types from OpenAPI schemas (pkg/cel/common/schemas.go in k8s.io/apiserver)."""

import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from functools import cached_property

from edgekube.lib.json_types import JsonObject


@dataclass(frozen=True)
class CelType:
    """A CEL type, such as `int`, a list, a map, an optional, or an object with fields.

    Two types stand for any value. `dyn` is used where Kubernetes also treats the type as dynamic. `UNKNOWN`
    is used where edgekube's type checker cannot infer the type.

    Attributes:
        name: The name of the type.
        of: The type parameters, such as the item type of a list.
        read: A function that computes the fields of an object type. None for other types.
    """

    name: str
    of: "tuple[CelType, ...]" = ()
    read: "Callable[[], Mapping[str, CelType]] | None" = field(default=None, compare=False, repr=False)

    @cached_property
    def fields(self) -> "Mapping[str, CelType] | None":
        """The fields of an object type, or None if the type is not an object."""
        return None if self.read is None else self.read()

    @cached_property
    def size(self) -> int:
        """The number of type names that it takes to write this type."""
        return 1 + sum(part.size for part in self.of)

    @property
    def open(self) -> bool:
        """Whether the type is `dyn` or unknown, so that a value can have any type at run time."""
        return self.name in {"dyn", "?"}

    @property
    def certain(self) -> bool:
        """Whether the type checker has inferred this CEL type and all of its type parameters."""
        return self.name != "?" and all(part.certain for part in self.of)

    def __str__(self) -> str:
        return f"{self.name}({', '.join(map(str, self.of))})" if self.of else self.name


UNKNOWN = CelType("?")
DYN = CelType("dyn")
BOOL, INT, UINT, DOUBLE, STRING, BYTES = map(CelType, ("bool", "int", "uint", "double", "string", "bytes"))
DURATION = CelType("duration")
TIMESTAMP = CelType("timestamp")
_SCALAR_TYPES = {"boolean": BOOL, "number": DOUBLE, "integer": INT}
_STRING_FORMAT_TYPES = {
    "byte": BYTES,
    "duration": DURATION,
    "date": TIMESTAMP,
    "date-time": TIMESTAMP,
    "datetime": UNKNOWN,
}
_RESOURCE_FIELDS: JsonObject = {
    "apiVersion": {"type": "string"},
    "kind": {"type": "string"},
    "metadata": {
        "type": "object",
        "properties": {"name": {"type": "string"}, "generateName": {"type": "string"}},
    },
}
"""The fields that every resource has. A CRD cannot declare any other metadata fields."""


def list_of(item: CelType) -> CelType:
    """Return the CEL type of a list with the given item type."""
    return CelType("list", (item,))


def map_of(value: CelType, key: CelType = STRING) -> CelType:
    """Return the CEL type of a map with the given value and key types."""
    return CelType("map", (key, value))


def record(name: str, /, **fields: CelType) -> CelType:
    """Return a CEL object type with the given name and fields."""
    return CelType(name, (), lambda: fields)


Find = Callable[[str], JsonObject]
"""A function that returns the schema that a `$ref` points to."""


def _find_nothing(_name: str) -> JsonObject:
    return {}


def type_of_schema(
    schema: JsonObject, name: str, find: Find = _find_nothing, *, root: bool = False
) -> CelType | None:
    """Convert an OpenAPI schema to a CEL type.

    Args:
        schema: The schema to convert.
        name: The name for the type if it is an object. Nested types extend this name.
        find: Resolves `$ref` references.
        root: Whether the schema describes a whole resource, which always has `apiVersion`, `kind` and
            `metadata`.

    Returns:
        The CEL type, or None if the schema does not specify a type. A CEL expression cannot access a field
        that has no type.
    """
    if "$ref" in schema:
        schema = find(schema["$ref"])
    if schema.get("x-kubernetes-int-or-string") or schema.get("format") == "int-or-string":
        return DYN
    kind = schema.get("type")
    if kind == "array":
        items = schema.get("items")
        inner = _nested_type(items, f"{name}.@idx", find) if isinstance(items, dict) else None
        return list_of(inner) if inner else None
    if kind == "object" or root:
        additional = schema.get("additionalProperties")
        if isinstance(additional, dict) and not root:
            inner = _nested_type(additional, f"{name}.@elem", find)
            return map_of(inner) if inner else None
        return CelType(name, (), lambda: _fields(schema, name, find, root=root))
    if kind == "string":
        return _STRING_FORMAT_TYPES.get(schema.get("format", ""), STRING)
    return UNKNOWN if not kind and "oneOf" in schema else _SCALAR_TYPES.get(kind or "")


def _nested_type(schema: JsonObject, name: str, find: Find) -> CelType | None:
    return type_of_schema(schema, name, find, root=bool(schema.get("x-kubernetes-embedded-resource")))


def _fields(schema: JsonObject, name: str, find: Find, *, root: bool) -> Mapping[str, CelType]:
    properties = schema.get("properties") or {}
    if root and not _declares_resource_fields(properties):
        properties = {**properties, **_RESOURCE_FIELDS}
    found = {key: _nested_type(inner, f"{name}.{key}", find) for key, inner in properties.items()}
    known = {key: kind for key, kind in found.items() if kind is not None}
    # A field whose name is a reserved word is also available without escaping.
    return {key: kind for key, kind in known.items() if key in RESERVED_WORDS} | {
        escape(key): kind for key, kind in known.items()
    }


def _declares_resource_fields(properties: JsonObject) -> bool:
    """Return whether the properties already declare `apiVersion`, `kind` and `metadata`."""
    metadata = properties.get("metadata", {})
    named = "$ref" in metadata or {"name", "generateName"} <= (metadata.get("properties") or {}).keys()
    return named and {"apiVersion", "kind"} <= properties.keys()


ESCAPED = {"__dot__": ".", "__dash__": "-", "__slash__": "/", "__underscores__": "__"}
RESERVED_WORDS = frozenset(
    {
        "true",
        "false",
        "null",
        "in",
        "as",
        "break",
        "const",
        "continue",
        "else",
        "for",
        "function",
        "if",
        "import",
        "let",
        "loop",
        "package",
        "namespace",
        "return",
    }
)
_IDENTIFIER = re.compile(r"[A-Za-z_][A-Za-z0-9_]*")


def escape(name: str) -> str:
    """Escape a property name so that it is a valid identifier in a CEL rule."""
    if name in RESERVED_WORDS:
        return f"__{name}__"
    if _IDENTIFIER.fullmatch(name) and "__" not in name:
        return name
    escaped = name.replace("__", "__underscores__")
    for mark, plain in ESCAPED.items():
        if plain != "__":
            escaped = escaped.replace(plain, mark)
    return escaped
