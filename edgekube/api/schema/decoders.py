"""Compiles OpenAPI definitions into decoders for JSON trees.

A decoder, also called a walker, checks, normalizes and copies an object in a single pass.
"""

from collections.abc import Callable
from typing import Any

from edgekube.api.schema import scalars
from edgekube.api.schema.decode_errors import DecodeErrors, Path, in_status
from edgekube.api.schema.scalars import SPECIAL, ZEROS, Walk
from edgekube.api.schema.zero_values import ZERO_VALUE_ALLOWED, is_pointer

Definition = dict[str, Any]

OWN_PACKAGE = "io.edgekube.v1"
"""The prefix of the definitions of edgekube's own kinds."""
FREE_FORM = frozenset(
    {
        "io.k8s.apimachinery.pkg.runtime.RawExtension",
        "io.k8s.apimachinery.pkg.apis.meta.v1.FieldsV1",
        "io.k8s.apimachinery.pkg.apis.meta.v1.Patch",
    }
)
IMPLICITLY_REQUIRED = {
    "io.k8s.api.core.v1.Pod": ("spec",),
    "io.k8s.api.core.v1.PodTemplateSpec": ("spec",),
    "io.k8s.api.core.v1.LimitRange": ("spec",),
    "io.k8s.api.core.v1.ReplicationController": ("spec",),
    "io.k8s.api.core.v1.ReplicationControllerSpec": ("template",),
    "io.k8s.api.batch.v1.Job": ("spec",),
    "io.k8s.api.apps.v1.ReplicaSetSpec": ("template",),
    "io.k8s.api.storagemigration.v1.StorageVersionMigration": ("spec",),
}
"""The fields that are optional in Kubernetes' schema but required by its validation."""
SCHEMA = "io.k8s.apiextensions-apiserver.pkg.apis.apiextensions.v1.JSONSchemaProps"
SCHEMA_OR = {f"{SCHEMA}OrArray": list, f"{SCHEMA}OrBool": bool}
"""The untyped definitions whose value is either a schema or a value of the given Python type."""


def go_type(spec: Definition) -> str:
    """Return the name of a property's Go type, as it appears in error messages."""
    if ref := spec.get("$ref"):
        return ".".join(ref.split(".")[-2:])
    kind = spec.get("type")
    if kind == "array":
        return f"[]{go_type(spec['items'])}"
    if kind == "object":
        return (
            f"map[string]{go_type(spec['additionalProperties'])}"
            if "additionalProperties" in spec
            else "map[string]interface {}"
        )
    if kind == "string":
        return "[]uint8" if spec.get("format") == "byte" else "string"
    if kind == "integer":
        return str(spec.get("format", "int64"))
    return {"boolean": "bool", "number": "float64"}.get(str(kind), "interface {}")


class Compiler:
    """Compiles a decoder for each OpenAPI definition on first use, and caches it."""

    def __init__(self, definition: Callable[[str], Definition]) -> None:
        self._definition = definition
        self._walkers: dict[str, Walk] = {}

    def walker(self, name: str) -> Walk:
        """Return the decoder for the OpenAPI definition with this name."""
        walk = self._walkers.get(name)
        if walk is None:
            walk = self._walkers[name] = self._compile(name)
        return walk

    def _compile(self, name: str) -> Walk:
        if name in SPECIAL:
            return SPECIAL[name]
        if name in SCHEMA_OR:
            return _schema_or(SCHEMA_OR[name], name, self)
        definition = self._definition(name)
        if definition.get("type") != "object":
            return scalars.any_value
        if name in FREE_FORM:
            return scalars.of_type(name.rpartition(".")[2], dict, "map[string]interface {}")
        return _Struct(name, definition, self).walk

    def property(self, owner: str, spec: Definition) -> Walk:
        """Return the decoder for one property of the Go struct named `owner`."""
        if ref := spec.get("$ref"):
            return self.walker(ref)
        kind = spec.get("type")
        if kind in _DECODER_FACTORIES:
            return _DECODER_FACTORIES[kind](owner, spec, self)
        return scalars.any_value

    def zero(self, spec: Definition, path: Path, errors: DecodeErrors) -> Any:
        """Return the zero value that Go uses for a null or missing property.

        Args:
            spec: The schema of the property.
            path: The path of the property.
            errors: Collects the errors for the required fields of a missing struct.
        """
        kind = spec.get("$ref") or spec.get("type", "object")
        if kind in ZEROS:
            return ZEROS[kind]
        if kind == "array":
            return []
        if kind.endswith(".JSON"):
            return None
        return self.walker(kind)({}, path, errors) if "$ref" in spec else {}


class _Struct:
    """The decoder for a JSON object that corresponds to a Go struct in Kubernetes.

    It drops unknown fields. The decoders for its fields are built on first use.
    """

    __slots__ = (
        "_compiler",
        "_definition",
        "_fields",
        "_full_name",
        "_go_type",
        "_keeps",
        "_name",
        "_required",
    )

    def __init__(self, name: str, definition: Definition, compiler: Compiler) -> None:
        self._full_name = name
        self._name = name.rpartition(".")[2]
        self._go_type = ".".join(name.split(".")[-2:])
        self._definition = definition
        self._compiler = compiler
        self._fields: dict[str, Walk] | None = None
        self._keeps: frozenset[str] = frozenset()
        self._required: frozenset[str] = frozenset(
            (*definition.get("required", ()), *IMPLICITLY_REQUIRED.get(name, ()))
        )

    def walk(self, tree: Any, path: Path, errors: DecodeErrors) -> Any:
        if type(tree) is not dict:
            errors.mismatch(tree, path, self._name, self._go_type)
            return tree
        fields = self._fields or self._compile()
        result: dict[str, Any] = {}
        for key, value in tree.items():
            walk = fields.get(key)
            if walk is None:
                errors.unknown_field((path, key))
            elif value is not None:
                cleaned = walk(value, (path, key), errors)
                if cleaned or key in self._keeps:
                    result[key] = cleaned
        if not self._required <= result.keys():
            self._fill(result, path, errors)
        return result

    def _compile(self) -> dict[str, Walk]:
        specs = self._definition.get("properties", {})
        self._keeps = self._required | {name for name, spec in specs.items() if self._keeps_zero(name, spec)}
        self._fields = {name: self._compiler.property(self._name, spec) for name, spec in specs.items()}
        return self._fields

    def _keeps_zero(self, name: str, spec: Definition) -> bool:
        """Return whether Go keeps a zero value ({}, "", 0 or false) when it encodes this optional field."""
        # Validation rejects the keyword `dependencies` of a schema even if it is empty.
        if "$ref" in spec or (self._full_name, name) == (SCHEMA, "dependencies"):
            return True
        kind = spec.get("type")
        if self._full_name.startswith(OWN_PACKAGE):
            # These kinds have no Go type, and the default of a number can differ from zero.
            return kind in ("integer", "number", "boolean")
        return kind not in ("array", "object") and is_pointer(self._full_name, name, text=kind == "string")

    def _fill(self, result: dict[str, Any], path: Path, errors: DecodeErrors) -> None:
        for name in sorted(self._required - result.keys()):
            field_path = (path, name)
            spec = self._definition["properties"][name]
            inner = DecodeErrors()
            result[name] = self._compiler.zero(spec, field_path, inner)
            if (
                field_path == (None, "metadata")
                or (self._name, name) in ZERO_VALUE_ALLOWED
                or in_status(field_path)
            ):
                continue
            # Like Go's validation, report the missing fields of a struct instead of the struct itself.
            errors.extend(inner.causes)
            if not inner.causes:
                errors.absent(field_path)


def _schema_or(other: type, name: str, compiler: Compiler) -> Walk:
    short = name.rpartition(".")[2]
    type_name = ".".join(name.split(".")[-2:])

    def walk(value: Any, path: Path, errors: DecodeErrors) -> Any:
        if type(value) is dict:
            return compiler.walker(SCHEMA)(value, path, errors)
        if type(value) is not other:
            errors.mismatch(value, path, short, type_name)
        return value

    return walk


def _list(owner: str, spec: Definition, compiler: Compiler) -> Walk:
    name = go_type(spec)
    item = spec["items"]
    walk_item = compiler.property(owner, item)

    def walk(value: Any, path: Path, errors: DecodeErrors) -> Any:
        if type(value) is not list:
            errors.mismatch(value, path, owner, name)
            return value
        return [
            compiler.zero(item, (path, index), errors)
            if element is None
            else walk_item(element, (path, index), errors)
            for index, element in enumerate(value)
        ]

    return walk


def _map(owner: str, spec: Definition, compiler: Compiler) -> Walk:
    name = go_type(spec)
    item = spec.get("additionalProperties")
    if item is None:
        return scalars.of_type(owner, dict, name)
    walk_item = compiler.property(owner, item)

    def walk(value: Any, path: Path, errors: DecodeErrors) -> Any:
        if type(value) is not dict:
            errors.mismatch(value, path, owner, name)
            return value
        result = {}
        for key, element in value.items():
            if element is None:
                result[key] = compiler.zero(item, (path, (key,)), errors)
            else:
                result[key] = walk_item(element, (path, (key,)), errors)
        return result

    return walk


def _string(owner: str, spec: Definition, _compiler: Compiler) -> Walk:
    return scalars.base64(owner) if spec.get("format") == "byte" else scalars.of_type(owner, str, "string")


_DECODER_FACTORIES: dict[Any, Callable[[str, Definition, Compiler], Walk]] = {
    "array": _list,
    "object": _map,
    "string": _string,
    "integer": lambda owner, spec, _: scalars.integer(owner, 32 if spec.get("format") == "int32" else 64),
    "number": lambda owner, _spec, _: scalars.number(owner),
    "boolean": lambda owner, _spec, _: scalars.of_type(owner, bool, "bool"),
}
