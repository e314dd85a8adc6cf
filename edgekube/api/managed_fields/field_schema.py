"""Describes which parts of a value can have separate field managers in server-side apply.

Such a description is called an ownership schema. It classifies a value as atomic, a struct, a map, a list
with keys, or a set. The class follows from the `listType` and `mapType` extensions of the value's OpenAPI
schema.
"""

from collections.abc import Callable, Container, Mapping
from enum import Enum
from typing import Any, NamedTuple

from edgekube.api.managed_fields import field_sets
from edgekube.api.structural import schema as structural
from edgekube.lib.json_types import JsonObject


class Ownership(Enum):
    """Whether field managers own a value as a whole, field by field, or item by item."""

    WHOLE = "atomic"
    STRUCT = "named fields"
    MAP = "any keys"
    KEYED = "list of structs, identified by keys"
    SET = "list of scalars, identified by value"
    DEDUCED = "no schema: objects are maps, all other values are atomic"


class FieldSchema:
    """Describes which parts of a value can be owned by separate field managers.

    Every write traverses a whole object with these schemas, so derived attributes are computed once, in the
    constructor.

    Attributes:
        children: The schema of each field or map key, or None for a field that does not exist.
        item: A function that returns the schema of a list's items or of a map's values.
        keys: The fields that identify an item of a list.
        is_custom: Whether this is the root of a custom resource.
    """

    __slots__ = ("children", "defaults", "form", "is_custom", "item", "keys", "lists", "maps")

    def __init__(
        self,
        form: Ownership,
        children: "Children | None" = None,
        *,
        item: "Callable[[], FieldSchema] | None" = None,
        keys: tuple[str, ...] = (),
        defaults: Mapping[str, Any] | None = None,
        is_custom: bool = False,
    ) -> None:
        self.is_custom = is_custom
        self.form = form
        self.item = item
        self.keys = keys
        self.defaults = defaults or {}
        """The default value of each key field, for list items that omit it."""
        self.maps = form in {Ownership.STRUCT, Ownership.MAP, Ownership.DEDUCED}
        """Whether the fields of a dict with this schema are owned separately."""
        self.lists = form in {Ownership.KEYED, Ownership.SET}
        """Whether the items of a list with this schema are owned separately."""
        if children is None:
            children = Children(self._implied)
        self.children = children

    def _implied(self, _name: str) -> "FieldSchema | None":
        if self.form is Ownership.MAP and self.item is not None:
            return self.item()
        return self if self.form is Ownership.DEDUCED else None

    def element(self, item: Any) -> str | None:
        """Return the FieldsV1 key that identifies a list item, such as `k:{"name":"a"}`.

        The result is None if the item has none of the list's key fields.
        """
        if self.form is Ownership.SET:
            return field_sets.value_of(item)
        if not isinstance(item, dict):
            return None
        known = {
            key: value for key in self.keys if (value := item.get(key, self.defaults.get(key))) is not None
        }
        return field_sets.key_of(known) if known else None


class Children(dict[str, "FieldSchema | None"]):
    """A dict that maps each field name of an object to the `FieldSchema` of that field.

    A `FieldSchema` describes which parts of a value can have separate field managers. Each schema is created
    on access. It is cached only if its field name is in the constructor argument `fixed`.
    """

    def __init__(self, read: Callable[[str], FieldSchema | None], fixed: Container[str] = ()) -> None:
        super().__init__()
        self._read = read
        self._fixed = fixed

    def __missing__(self, name: str) -> FieldSchema | None:
        found = self._read(name)
        if name in self._fixed:
            self[name] = found
        return found


WHOLE = FieldSchema(Ownership.WHOLE)
DEDUCED = FieldSchema(Ownership.DEDUCED)
KEY_DEFAULTS = {"protocol": "TCP"}
"""The default values of the key fields in built-in lists, which applies to ports."""


class BuiltInSchemas:
    """For each built-in kind, the schema that describes field ownership, created on first access."""

    def __init__(self, definition: Callable[[str], JsonObject]) -> None:
        self._definition = definition
        self._schemas: dict[str, FieldSchema] = {}

    def of(self, name: str) -> FieldSchema:
        """Return which parts of the named OpenAPI definition can have separate field managers."""
        known = self._schemas.get(name)
        if known is None:
            known = self._schemas[name] = self._read(self._definition(name))
        return known

    def _read(self, spec: JsonObject) -> FieldSchema:
        if "$ref" in spec:
            found = self.of(spec["$ref"])
            return WHOLE if spec.get("x-kubernetes-map-type") == "atomic" else found
        if spec.get("type") == "array":
            return self._list(spec)
        if spec.get("x-kubernetes-map-type") == "atomic":
            return WHOLE
        additional = spec.get("additionalProperties")
        if isinstance(additional, dict):
            return FieldSchema(Ownership.MAP, item=_once(lambda: self._read(additional)))
        properties = spec.get("properties")
        if not properties:
            return WHOLE
        return FieldSchema(Ownership.STRUCT, Children(lambda name: self._field(properties, name), properties))

    def _field(self, properties: JsonObject, name: str) -> FieldSchema | None:
        return self._read(properties[name]) if name in properties else None

    def _list(self, spec: JsonObject) -> FieldSchema:
        kind = spec.get("x-kubernetes-list-type")
        items = spec.get("items") or {}
        if kind == "set":
            return FieldSchema(Ownership.SET)
        if kind != "map":
            return WHOLE
        keys = tuple(spec.get("x-kubernetes-list-map-keys") or ())
        defaults = {key: KEY_DEFAULTS[key] for key in keys if key in KEY_DEFAULTS}
        return FieldSchema(
            Ownership.KEYED, item=_once(lambda: self._read(items)), keys=keys, defaults=defaults
        )


def of_schema(schema: JsonObject, metadata: FieldSchema | None = None) -> FieldSchema:
    """Derive from a CRD's schema which parts of a value can have separate field managers.

    `metadata` is the same description for ObjectMeta. Pass it only if `schema` is the root schema of a
    resource.
    """
    return _schema_value(schema, _Scope(metadata or DEDUCED), is_root=metadata is not None)


class _Scope(NamedTuple):
    metadata: FieldSchema
    preserves: bool = False
    """Whether unknown fields are allowed. Unlike in pruning, this also applies to all nested objects."""


def _schema_value(schema: JsonObject, scope: _Scope, *, is_root: bool = False) -> FieldSchema:
    if schema.get(structural.INT_OR_STRING) or schema.get(structural.MAP_TYPE) == "atomic":
        return WHOLE
    scope = scope._replace(preserves=scope.preserves or bool(schema.get(structural.PRESERVE)))
    if schema.get("type") == "array":
        return _schema_list(schema, scope)
    if schema.get("type") != "object":
        return DEDUCED if schema.get(structural.PRESERVE) else WHOLE
    is_resource = is_root or schema.get(structural.EMBEDDED)
    additional = schema.get("additionalProperties")
    properties = schema.get("properties") or {}
    if isinstance(additional, dict) and not properties:
        return FieldSchema(Ownership.MAP, item=_once(lambda: _schema_value(additional, scope)))
    if not properties and not is_resource:
        return DEDUCED

    def read(name: str) -> FieldSchema | None:
        inner = structural.field_schema(schema, name)
        if inner is not None:
            return _schema_value(inner, scope)
        return DEDUCED if scope.preserves else None

    children = Children(read, properties)
    if is_resource:
        children.update(apiVersion=WHOLE, kind=WHOLE, metadata=scope.metadata)
    return FieldSchema(Ownership.STRUCT, children, is_custom=is_root)


def _schema_list(schema: JsonObject, scope: _Scope) -> FieldSchema:
    kind = schema.get(structural.LIST_TYPE)
    items = schema.get("items") or {}
    if kind == "set":
        return FieldSchema(Ownership.SET)
    if kind != "map":
        return WHOLE
    keys = tuple(schema.get(structural.MAP_KEYS) or ())
    properties = items.get("properties") or {}
    defaults = {key: properties[key]["default"] for key in keys if "default" in properties.get(key, {})}
    return FieldSchema(
        Ownership.KEYED, item=_once(lambda: _schema_value(items, scope)), keys=keys, defaults=defaults
    )


def _once(make: Callable[[], FieldSchema]) -> Callable[[], FieldSchema]:
    known: list[FieldSchema] = []

    def get() -> FieldSchema:
        if not known:
            known.append(make())
        return known[0]

    return get
