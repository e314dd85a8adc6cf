"""Generate definitions.bin and descriptions.bin in `edgekube/api/schema/`.

Each file is a msgpack map with two keys:

- `kinds` maps a kind such as "apps/v1/Deployment" to its definition name. It is empty in descriptions.bin.
- `packages` maps each package to a zlib-compressed msgpack map from short name to msgpack bytes.

In definitions.bin, the bytes are the JSON schema with three changes. Descriptions are removed, so that only
OpenAPI requests load them. `"type": ["x", "null"]` becomes "x". The enums of apiVersion and kind are removed.

In descriptions.bin, the bytes are a map from property name to description. The key "" holds the description
of the definition itself.
"""

import zlib
from collections import defaultdict
from typing import Any

import msgspec


def strip_schema(schema: dict[str, Any]) -> dict[str, Any]:
    """Return a copy of a schema without descriptions, enums and null types."""
    node: dict[str, Any] = {}
    for key, value in schema.items():
        if key == "$ref":
            node[key] = value.removeprefix("#/$defs/")
        elif key == "type":
            node[key] = next(k for k in value if k != "null") if isinstance(value, list) else value
        elif key == "properties":
            node[key] = {name: strip_schema(prop) for name, prop in sorted(value.items())}
        elif key in ("items", "additionalProperties"):
            node[key] = strip_schema(value)
        elif key == "oneOf":
            node[key] = [strip_schema(choice) for choice in value]
        elif key not in ("description", "enum"):
            node[key] = value
    return node


def descriptions_of(schema: dict[str, Any]) -> dict[str, str]:
    """Return the description of each property, and that of the definition under the key ""."""
    found = {
        name: prop["description"]
        for name, prop in schema.get("properties", {}).items()
        if "description" in prop
    }
    return {"": schema.get("description", ""), **found}


def packed(parts: dict[str, dict[str, bytes]]) -> dict[str, bytes]:
    return {
        package: zlib.compress(msgspec.msgpack.encode(names), 9) for package, names in sorted(parts.items())
    }


def generate(definitions: dict[str, Any]) -> dict[str, bytes]:
    """Return the contents of definitions.bin and descriptions.bin, keyed by path."""
    kinds: dict[str, str] = {}
    shapes: dict[str, dict[str, bytes]] = defaultdict(dict)
    descriptions: dict[str, dict[str, bytes]] = defaultdict(dict)
    for name, schema in sorted(definitions.items()):
        package, short = name.rsplit(".", 1)
        shapes[package][short] = msgspec.msgpack.encode(strip_schema(schema))
        descriptions[package][short] = msgspec.msgpack.encode(descriptions_of(schema))
        for gvk in schema.get("x-kubernetes-group-version-kind", ()):
            parts = (gvk["group"], gvk["version"], gvk["kind"])
            kinds["/".join(part for part in parts if part)] = name
    write = msgspec.msgpack.encode
    return {
        "edgekube/api/schema/definitions.bin": write({"kinds": kinds, "packages": packed(shapes)}),
        "edgekube/api/schema/descriptions.bin": write({"kinds": {}, "packages": packed(descriptions)}),
    }
