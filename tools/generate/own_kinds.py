"""Derive the OpenAPI definitions of edgekube's own writable kinds from their Structs.

The API server checks each write against the definition of its kind. The definitions also serve server-side
apply and `kubectl explain`. They have the same form as those that Kubernetes publishes.
"""

import ast
import inspect
from itertools import pairwise
from typing import Any

from msgspec import inspect as types

from edgekube.api.schema.decoders import OWN_PACKAGE
from edgekube.api.scheme import BUILT_IN

Schema = dict[str, Any]

GROUP = "edgekube.io"
META_MODULE = "edgekube.api.types.meta_v1"
META_PACKAGE = "io.k8s.apimachinery.pkg.apis.meta.v1"
INT_OR_STRING = "io.k8s.apimachinery.pkg.util.intstr.IntOrString"
SCALARS: dict[type, Schema] = {
    types.StrType: {"type": "string"},
    types.LiteralType: {"type": "string"},
    types.BoolType: {"type": "boolean"},
    types.IntType: {"type": "integer", "format": "int64"},
    types.FloatType: {"type": "number", "format": "double"},
}


def definitions() -> dict[str, Schema]:
    """Return the definitions of the writable kinds, of their lists and of their parts, by name."""
    found: dict[str, Schema] = {}
    for resource in BUILT_IN:
        if resource.group != GROUP or "create" not in resource.verbs:
            continue
        item = _schema(types.type_info(resource.type), found)
        main = found[f"{OWN_PACKAGE}.{resource.type.__name__}"]
        listing = found[f"{OWN_PACKAGE}.{resource.list_kind}"] = {
            "description": f"A list of {resource.kind} objects.",
            "type": "object",
            "required": ["items"],
            "properties": {
                "items": {"type": "array", "items": item},
                "metadata": _reference(f"{META_PACKAGE}.ListMeta"),
            },
        }
        for kind, schema in ((resource.kind, main), (resource.list_kind, listing)):
            schema["properties"] |= {"apiVersion": {"type": "string"}, "kind": {"type": "string"}}
            schema["x-kubernetes-group-version-kind"] = [
                {"group": GROUP, "kind": kind, "version": resource.version}
            ]
    return found


def _reference(name: str) -> Schema:
    return {"$ref": f"#/$defs/{name}"}


def _schema(kind: types.Type, found: dict[str, Schema]) -> Schema:
    """Return the schema of a type, and add the definitions of its Structs to `found`."""
    match kind:
        case types.StructType(cls=cls) if cls.__module__ == META_MODULE:
            return _reference(f"{META_PACKAGE}.{cls.__name__}")
        case types.StructType(cls=cls):
            found[f"{OWN_PACKAGE}.{cls.__name__}"] = _definition(kind, found)
            return _reference(f"{OWN_PACKAGE}.{cls.__name__}")
        case types.VarTupleType(item_type=item):
            return {"type": "array", "items": _schema(item, found)}
        case types.DictType(value_type=value):
            return {"type": "object", "additionalProperties": _schema(value, found)}
        case types.UnionType(types=members):
            choices = [each for each in members if not isinstance(each, types.NoneType)]
            if {type(each) for each in choices} == {types.IntType, types.StrType}:
                return _reference(INT_OR_STRING)
            (only,) = choices
            return _schema(only, found)
    return dict(SCALARS[type(kind)])


def _definition(struct: types.StructType, found: dict[str, Schema]) -> Schema:
    descriptions = _field_docstrings(struct.cls)
    properties = {}
    for field in struct.fields:
        properties[field.encode_name] = _schema(field.type, found)
        if field.name in descriptions:
            properties[field.encode_name]["description"] = descriptions[field.name]
    definition = {"description": _one_line(struct.cls.__doc__), "type": "object", "properties": properties}
    required = [each.encode_name for each in struct.fields if each.required and each.name != "metadata"]
    return definition | ({"required": required} if required else {})


def _field_docstrings(cls: type) -> dict[str, str]:
    """Return the string that follows each field in the source code of a class, by field name."""
    (definition,) = ast.parse(inspect.getsource(cls)).body
    assert isinstance(definition, ast.ClassDef)
    found = {}
    for pair in pairwise(definition.body):
        match pair:
            case ast.AnnAssign(target=ast.Name(id=name)), ast.Expr(value=ast.Constant(value=str(text))):
                found[name] = _one_line(text)
    return found


def _one_line(text: str | None) -> str:
    return " ".join((text or "").split())
