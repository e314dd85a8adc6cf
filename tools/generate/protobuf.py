"""Generate `edgekube/api/protobuf/fields.bin`, the table of protobuf field numbers.

The input is `protobuf_fields.json` in this directory. It maps each message and field number to [JSON name,
protobuf type, repeated, message type]. Messages for map entries have `"map": true`. A message field that is
missing from the JSON definitions is an inlined Go struct. The output format is described in
edgekube.api.protobuf.table.
"""

import json
import zlib
from pathlib import Path
from typing import Any

import msgspec

from edgekube.api.schema.zero_values import is_pointer

FIELDS = Path(__file__).parent / "protobuf_fields.json"
META = "k8s.io.apimachinery.pkg.apis.meta.v1"
EXTENSIONS = "k8s.io.apiextensions_apiserver.pkg.apis.apiextensions.v1"
SPECIAL = {
    f"{EXTENSIONS}.JSON": "json",
    **{f"{EXTENSIONS}.JSONSchemaPropsOr{other}": "union" for other in ("Array", "Bool", "StringArray")},
    f"{META}.Time": "time",
    f"{META}.MicroTime": "microtime",
    f"{META}.FieldsV1": "json",
    "k8s.io.apimachinery.pkg.runtime.RawExtension": "json",
    "k8s.io.apimachinery.pkg.api.resource.Quantity": "quantity",
    "k8s.io.apimachinery.pkg.util.intstr.IntOrString": "intstr",
}
SCALARS = {1: "double", 3: "int64", 5: "int32", 8: "bool", 9: "string", 12: "bytes"}
RENAMED = {"uID": "uid", "aPIGroup": "apiGroup"}


def definition_name(message: str) -> str:
    return message.replace("k8s.io.", "io.k8s.", 1).replace("_", "-")


class Builder:
    def __init__(self, messages: dict[str, Any], definitions: dict[str, Any]) -> None:
        self.messages = messages
        self.definitions = definitions
        packages = {name.rpartition(".")[0] for name in definitions}
        self.included_messages = {
            name
            for name in messages
            if any(definition_name(name).startswith(f"{package}.") for package in packages)
            or ".runtime." in name
            or name.startswith(META)
        }

    def kinds(self) -> dict[str, str]:
        found = {"meta.k8s.io/v1beta1/PartialObjectMetadataList": f"{META}beta1.PartialObjectMetadataList"}
        for name, definition in self.definitions.items():
            message = name.replace("io.k8s.", "k8s.io.", 1).replace("-", "_")
            for gvk in definition.get("x-kubernetes-group-version-kind", ()):
                if message in self.included_messages:
                    found["/".join(filter(None, (gvk["group"], gvk["version"], gvk["kind"])))] = message
        return found

    def field(self, message: str, number: str, spec: list[Any]) -> list[Any]:
        name, wire, repeated, target = spec
        definition = self.definitions.get(definition_name(message), {})
        properties = definition.get("properties", {})
        name = RENAMED.get(name, name)
        if name not in properties and name[:1].lower() + name[1:] in properties:
            name = name[:1].lower() + name[1:]
        kind = SCALARS.get(wire) or SPECIAL.get(target) or "message"
        if self.messages.get(target, {}).get("map"):
            kind = "map"
            repeated = False
        elif target.endswith(("ExtraValue", "AttestationValue", ".Verbs")):
            kind = "strings"
        elif kind == "message" and not repeated and properties and name not in properties:
            kind = "inline"
        keep = (
            name in definition.get("required", ())
            or self.keeps_zero(message, name, kind)
            or bool(self.messages[message].get("map"))
        )
        return [
            int(number),
            name,
            kind,
            repeated,
            target if kind in ("message", "map", "inline", "union") else "",
            keep,
        ]

    def keeps_zero(self, message: str, name: str, kind: str) -> bool:
        if kind in SCALARS.values():
            return is_pointer(definition_name(message), name, text=kind in ("string", "bytes"))
        return True

    def build(self) -> bytes:
        rows = {
            name: msgspec.msgpack.encode(
                [self.field(name, n, spec) for n, spec in fields.items() if n != "map"]
            )
            for name, fields in sorted(self.messages.items())
            if name in self.included_messages
        }
        return msgspec.msgpack.encode(
            {"kinds": self.kinds(), "messages": zlib.compress(msgspec.msgpack.encode(rows), 9)}
        )


def generate(definitions: dict[str, Any]) -> dict[str, bytes]:
    """Return the contents of fields.bin, the table of protobuf field numbers, keyed by its path."""
    return {"edgekube/api/protobuf/fields.bin": Builder(json.loads(FIELDS.read_text()), definitions).build()}
