"""CEL types of values, derived from OpenAPI schemas (apiserver pkg/cel/common/schemas.go)."""

import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from functools import cached_property

from edgekube.lib.json_types import JsonObject


@dataclass(frozen=True)
class CelType:
    """
    A CEL type: `int`, `list` of something, `map` of keys and values, `optional`, or an object with fields.

    `dyn` may be anything, as Kubernetes sees it too; UNKNOWN is what we cannot tell.
    """

    name: str
    of: "tuple[CelType, ...]" = ()
    read: "Callable[[], Mapping[str, CelType]] | None" = field(default=None, compare=False, repr=False)

    @cached_property
    def fields(self) -> "Mapping[str, CelType] | None":
        """An object's fields; None for what is no object."""
        return None if self.read is None else self.read()

    @property
    def open(self) -> bool:
        """Whether it may turn out to be anything."""
        return self.name in {"dyn", "?"}

    @property
    def certain(self) -> bool:
        """Whether all of it is known."""
        return self.name != "?" and all(part.certain for part in self.of)

    def __str__(self) -> str:
        return f"{self.name}({', '.join(map(str, self.of))})" if self.of else self.name


UNKNOWN = CelType("?")
DYN = CelType("dyn")
NULL = CelType("null")
BOOL, INT, UINT, DOUBLE, STRING, BYTES = map(CelType, ("bool", "int", "uint", "double", "string", "bytes"))
DURATION = CelType("duration")
TIMESTAMP = CelType("timestamp")
_PLAIN = {"boolean": BOOL, "number": DOUBLE, "integer": INT}
_TEXTS = {"byte": BYTES, "duration": DURATION, "date": TIMESTAMP, "date-time": TIMESTAMP, "datetime": UNKNOWN}
_IDENTITY: JsonObject = {
    "apiVersion": {"type": "string"},
    "kind": {"type": "string"},
    "metadata": {
        "type": "object",
        "properties": {"name": {"type": "string"}, "generateName": {"type": "string"}},
    },
}
"""What a resource always has. A definition cannot say more of its metadata than this."""


def list_of(item: CelType) -> CelType:
    """Return the type of a list."""
    return CelType("list", (item,))


def map_of(value: CelType, key: CelType = STRING) -> CelType:
    """Return the type of a map."""
    return CelType("map", (key, value))


def record(name: str, /, **fields: CelType) -> CelType:
    """Return the type of an object with known fields."""
    return CelType(name, (), lambda: fields)


Find = Callable[[str], JsonObject]
"""Returns the definition that a `$ref` names."""


def _nowhere(_name: str) -> JsonObject:
    return {}


def type_of_schema(
    schema: JsonObject, name: str, find: Find = _nowhere, *, root: bool = False
) -> CelType | None:
    """Return the type of a schema; None when it is unspecified, and rules cannot access the field."""
    if "$ref" in schema:
        schema = find(schema["$ref"])
    if schema.get("x-kubernetes-int-or-string") or schema.get("format") == "int-or-string":
        return DYN
    kind = schema.get("type")
    if kind == "array":
        items = schema.get("items")
        inner = _inner(items, f"{name}.@idx", find) if isinstance(items, dict) else None
        return list_of(inner) if inner else None
    if kind == "object" or root:
        more = schema.get("additionalProperties")
        if isinstance(more, dict) and not root:
            inner = _inner(more, f"{name}.@elem", find)
            return map_of(inner) if inner else None
        return CelType(name, (), lambda: _fields(schema, name, find, root=root))
    if kind == "string":
        return _TEXTS.get(schema.get("format", ""), STRING)
    return UNKNOWN if not kind and "oneOf" in schema else _PLAIN.get(kind or "")


def _inner(schema: JsonObject, name: str, find: Find) -> CelType | None:
    return type_of_schema(schema, name, find, root=bool(schema.get("x-kubernetes-embedded-resource")))


def _fields(schema: JsonObject, name: str, find: Find, *, root: bool) -> Mapping[str, CelType]:
    properties = schema.get("properties") or {}
    if root and not _identified(properties):
        properties = {**properties, **_IDENTITY}
    found = {key: _inner(inner, f"{name}.{key}", find) for key, inner in properties.items()}
    known = {key: kind for key, kind in found.items() if kind is not None}
    # Reserved words may be written as they are, too.
    return {key: kind for key, kind in known.items() if key in RESERVED_WORDS} | {
        escape(key): kind for key, kind in known.items()
    }


def _identified(properties: JsonObject) -> bool:
    """Whether a schema specifies apiVersion, kind and metadata by itself."""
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
    """Return a property's name as rules write it."""
    if name in RESERVED_WORDS:
        return f"__{name}__"
    if _IDENTIFIER.fullmatch(name) and "__" not in name:
        return name
    escaped = name.replace("__", "__underscores__")
    for mark, plain in ESCAPED.items():
        if plain != "__":
            escaped = escaped.replace(plain, mark)
    return escaped
