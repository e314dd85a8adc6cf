"""Builds a `Resource` for each version of a CustomResourceDefinition.

The functions in this module do no I/O.
"""

from collections.abc import Mapping, Sequence
from hashlib import sha256

import msgspec

from edgekube.api import jsonpath, structural
from edgekube.api.custom_resources import ANY_OBJECT, CustomKind, PrinterColumn, Rules, ScalePaths
from edgekube.api.resource import AnyResource, Resource, Scope
from edgekube.api.scheme import version_order
from edgekube.lib.json_types import JsonObject


def defined_resources(
    definition: JsonObject, *, rules: Mapping[str, Rules] | None = None
) -> Sequence[AnyResource]:
    """Return a resource for each version.

    Args:
        definition: The CustomResourceDefinition.
        rules: The compiled CEL rules, by version name.
    """
    versions = definition["spec"]["versions"]
    return [_build_resource(definition, version, (rules or {}).get(version["name"])) for version in versions]


def with_compact_schemas(definition: JsonObject) -> JsonObject:
    """Return a CustomResourceDefinition with the schemas that its resources and CEL rules keep and share."""
    compactor = structural.SchemaCompactor()
    versions = [
        {**version, "schema": compactor.compact(version.get("schema") or {})}
        for version in definition["spec"]["versions"]
    ]
    return {**definition, "spec": {**definition["spec"], "versions": versions}}


def storage_version(definition: JsonObject) -> str:
    """Return the API version in which a CustomResourceDefinition's objects are stored."""
    name: str = next(version["name"] for version in definition["spec"]["versions"] if version.get("storage"))
    return name


def _build_resource(definition: JsonObject, version: JsonObject, rules: Rules | None) -> AnyResource:
    spec = definition["spec"]
    accepted = accepted_names(definition)
    subresources = version.get("subresources") or {}
    return Resource(
        spec["group"],
        version["name"],
        accepted["kind"],
        accepted["plural"],
        dict,
        scope=Scope(spec["scope"]),
        singular=accepted.get("singular", ""),
        short_names=tuple(accepted.get("shortNames") or ()),
        categories=tuple(accepted.get("categories") or ()),
        subresources=tuple(name for name in ("status", "scale") if name in subresources),
        custom=_kind(definition, version, rules),
    )


def accepted_names(definition: JsonObject) -> JsonObject:
    """Return a CustomResourceDefinition's `status.acceptedNames`, or else its `spec.names`."""
    accepted: JsonObject = (definition.get("status") or {}).get("acceptedNames") or {}
    return accepted if accepted.get("plural") else definition["spec"]["names"]


def _kind(definition: JsonObject, version: JsonObject, rules: Rules | None) -> CustomKind:
    schema = (version.get("schema") or {}).get("openAPIV3Schema") or ANY_OBJECT
    scale = (version.get("subresources") or {}).get("scale")
    selectable = [field["jsonPath"] for field in version.get("selectableFields") or ()]
    return CustomKind(
        schema=schema,
        preserve=bool(definition["spec"].get("preserveUnknownFields")),
        columns=tuple(_column(column) for column in version.get("additionalPrinterColumns") or ()),
        fields={path.removeprefix("."): jsonpath.fields(path) or () for path in selectable},
        scale=_scale(scale) if scale else None,
        rules=rules,
        list_kind=accepted_names(definition).get("listKind", ""),
        deprecation=_deprecation(definition["spec"], version) if version.get("deprecated") else "",
        revision=f"{definition['metadata']['uid']}.{definition['metadata'].get('generation', 1)}",
    )


def _deprecation(spec: JsonObject, version: JsonObject) -> str:
    group = spec["group"]
    kind = spec["names"]["kind"]
    name = version["name"]
    current = (
        other["name"] for other in spec["versions"] if other.get("served") and not other.get("deprecated")
    )
    best = min((name, *current), key=version_order)
    advice = "" if best == name else f"; use {group}/{best} {kind}"
    return str(version.get("deprecationWarning", f"{group}/{name} {kind} is deprecated{advice}"))


def _column(column: JsonObject) -> PrinterColumn:
    return PrinterColumn(
        column["name"],
        column["type"],
        column["jsonPath"],
        column.get("format", ""),
        column.get("description", ""),
        column.get("priority", 0),
    )


def _scale(scale: JsonObject) -> ScalePaths:
    return ScalePaths(
        jsonpath.fields(scale["specReplicasPath"]) or (),
        jsonpath.fields(scale["statusReplicasPath"]) or (),
        jsonpath.fields(scale.get("labelSelectorPath") or "") or (),
    )


def fingerprint(definition: JsonObject) -> bytes:
    """Hash the fields of a CustomResourceDefinition that determine its API resources.

    The result is used to detect changes to those fields.
    """
    encoded = msgspec.json.encode(
        [
            definition["spec"],
            accepted_names(definition),
        ]
    )
    return sha256(encoded).digest()
