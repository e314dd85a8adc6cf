"""Validates CustomResourceDefinitions (apiextensions/validation)."""

import re
from collections.abc import Sequence

from edgekube.api import cel, jsonpath, names, structural
from edgekube.api.field_errors import IMMUTABLE, FieldErrors
from edgekube.api.validation.extensions import webhooks
from edgekube.lib.json_types import JsonObject

APPROVAL = "api-approved.kubernetes.io"

COLUMN_TYPES = ("boolean", "date", "integer", "number", "string")
COLUMN_FORMATS = ("byte", "date", "date-time", "double", "float", "int32", "int64", "password")
MAX_SELECTABLE_FIELDS = 8
MAX_WARNING_LENGTH = 256
_NOT_WITH_STATUS = (
    "allOf",
    "anyOf",
    "oneOf",
    "not",
    "default",
    "enum",
    "minProperties",
    "maxProperties",
    "x-kubernetes-embedded-resource",
    "x-kubernetes-int-or-string",
    "x-kubernetes-map-type",
)
"""The keywords that could tie the status to the rest of an object, although each is written separately."""
SELECTABLE = frozenset({"string", "boolean", "integer"})


def custom_definition(tree: JsonObject, errors: FieldErrors) -> None:
    """Validate a CustomResourceDefinition."""
    spec = tree.get("spec", {})
    group = spec.get("group", "")
    plural = spec.get("names", {}).get("plural", "")
    name = tree.get("metadata", {}).get("name", "")
    if name != f"{plural}.{group}":
        errors.invalid("metadata.name", name, 'must be spec.names.plural+"."+spec.group')
    if errors.check_present(spec, "group", "spec"):
        errors.each("spec.group", group, names.subdomain(group))
        if "." not in group:
            errors.invalid("spec.group", group, "should be a domain with at least one dot")
    _approval(tree, errors)
    errors.one_of(spec, "scope", "spec", supported=("Cluster", "Namespaced"))
    _names(spec.get("names", {}), "spec.names", errors)
    _versions(spec, errors)
    _conversion(spec.get("conversion", {}), "spec.conversion", errors)
    if spec.get("preserveUnknownFields") is True:
        errors.invalid(
            "spec.preserveUnknownFields",
            value=True,
            detail=(
                "must be false in order to use defaults in the schema, or set "
                "x-kubernetes-preserve-unknown-fields"
            ),
        )


def update(tree: JsonObject, old: JsonObject, errors: FieldErrors) -> None:
    """Check that an update does not change the immutable fields of a CustomResourceDefinition.

    The group and the plural name can never change. The scope and the kind cannot change once the definition
    is established. A stored version cannot be removed.

    Args:
        tree: The updated CustomResourceDefinition.
        old: The stored CustomResourceDefinition, before the update.
    """
    new = tree.get("spec", {})
    before = old.get("spec", {})
    established = any(
        c.get("type") == "Established" and c.get("status") == "True"
        for c in old.get("status", {}).get("conditions", ())
    )
    immutable = [("group", "spec.group"), *([("scope", "spec.scope")] if established else [])]
    for field, path in immutable:
        if new.get(field) != before.get(field):
            errors.invalid(path, new.get(field), IMMUTABLE)
    for field in ("plural", *(("kind",) if established else ())):
        if new.get("names", {}).get(field) != before.get("names", {}).get(field):
            errors.invalid(f"spec.names.{field}", new.get("names", {}).get(field), IMMUTABLE)
    version_names = {version.get("name") for version in new.get("versions", ())}
    for number, stored in enumerate(old.get("status", {}).get("storedVersions", ())):
        if stored not in version_names:
            errors.invalid(f"status.storedVersions[{number}]", stored, "must appear in spec.versions")


def status(tree: JsonObject, _old: JsonObject, errors: FieldErrors) -> None:
    """Validate the accepted names in the status of a CustomResourceDefinition. They may be empty."""
    _name_formats(tree.get("status", {}).get("acceptedNames", {}), "status.acceptedNames", errors)


def _approval(tree: JsonObject, errors: FieldErrors) -> None:
    """Check that a definition in an API group of Kubernetes states whether it is approved (KEP-2337)."""
    if not f".{tree.get('spec', {}).get('group')}".endswith((".k8s.io", ".kubernetes.io")):
        return
    path = f"metadata.annotations[{APPROVAL}]"
    text = tree.get("metadata", {}).get("annotations", {}).get(APPROVAL, "")
    detail = 'protected groups need the URL of their approval, or a reason that starts with "unapproved"'
    if not text:
        errors.required(path, detail)
    elif not re.match("unapproved|[A-Za-z][-+.A-Za-z0-9]*://[^/ ]", text):
        errors.invalid(path, text, detail)


def _names(crd_names: JsonObject, path: str, errors: FieldErrors) -> None:
    for field in ("plural", "singular", "kind", "listKind"):
        errors.check_present(crd_names, field, path)
    _name_formats(crd_names, path, errors)


def _name_formats(crd_names: JsonObject, path: str, errors: FieldErrors) -> None:
    for field in ("plural", "singular", "kind", "listKind"):
        if text := crd_names.get(field):
            errors.each(f"{path}.{field}", text, names.label_1035(text.lower() if "ind" in field else text))
    for field in ("shortNames", "categories"):
        for number, text in enumerate(crd_names.get(field, ())):
            errors.each(f"{path}.{field}[{number}]", text, names.label_1035(text))
    if crd_names.get("kind") and crd_names.get("kind") == crd_names.get("listKind"):
        errors.invalid(f"{path}.listKind", crd_names["listKind"], "kind and listKind may not be the same")


def _versions(spec: JsonObject, errors: FieldErrors) -> None:
    versions = spec.get("versions", ())
    seen: set[str] = set()
    if not versions:
        errors.required("spec.versions", "must have at least one version")
        return
    for number, version in enumerate(versions):
        path = f"spec.versions[{number}]"
        name = version.get("name", "")
        errors.each(f"{path}.name", name, names.label_1035(name))
        errors.not_repeated(f"{path}.name", name, seen=seen)
        _version(version, path, errors)
    if sum(bool(version.get("storage")) for version in versions) != 1:
        errors.invalid(
            "spec.versions",
            [v.get("name") for v in versions],
            "must have exactly one version marked as storage version",
        )


def _version(version: JsonObject, path: str, errors: FieldErrors) -> None:
    warning = version.get("deprecationWarning", "")
    field_path = f"{path}.deprecationWarning"
    if warning and not version.get("deprecated"):
        errors.invalid(field_path, warning, "can only be set for deprecated versions")
    elif "deprecationWarning" in version and not warning:
        errors.invalid(field_path, warning, "must not be an empty string")
    elif len(warning) > MAX_WARNING_LENGTH or not warning.isprintable():
        errors.invalid(field_path, warning, f"must be at most {MAX_WARNING_LENGTH} printable characters")
    schema = version.get("schema", {}).get("openAPIV3Schema")
    if schema is None:
        errors.required(f"{path}.schema.openAPIV3Schema", "schemas are required")
    else:
        _schema(
            schema,
            f"{path}.schema.openAPIV3Schema",
            errors,
            has_status="status" in version.get("subresources", ()),
        )
    for number, column in enumerate(version.get("additionalPrinterColumns", ())):
        _column(column, f"{path}.additionalPrinterColumns[{number}]", errors)
    scale = version.get("subresources", {}).get("scale")
    if scale is not None:
        _scale(scale, f"{path}.subresources.scale", errors)
    _selectable(version.get("selectableFields", ()), schema or {}, f"{path}.selectableFields", errors)


def _schema(schema: JsonObject, path: str, errors: FieldErrors, *, has_status: bool) -> None:
    structural.check(schema, path, errors)
    cel.check_rules(schema, path, errors)
    for keyword in _NOT_WITH_STATUS if has_status else ():
        if keyword in schema:
            errors.forbidden(
                f"{path}.{keyword}",
                "may not be set at the root of the schema if the status subresource is enabled",
            )


def _selectable(
    selectable_fields: Sequence[JsonObject], schema: JsonObject, path: str, errors: FieldErrors
) -> None:
    seen = set[str]()
    for number, field in enumerate(selectable_fields):
        field_path = f"{path}[{number}].jsonPath"
        text = field.get("jsonPath", "")
        if not text:
            errors.required(field_path)
            continue
        found: JsonObject | None = schema
        for name in jsonpath.fields(text) or ("",):
            found = ((found or {}).get("properties") or {}).get(name)
        if text.split(".")[1:2] == ["metadata"]:
            errors.invalid(field_path, text, "must not point to fields in metadata")
        elif found is None or "[" in text:
            errors.invalid(field_path, text, "is an invalid path: does not refer to a valid field")
        elif found.get("type") not in SELECTABLE:
            errors.invalid(
                field_path,
                text,
                (
                    "must point to a field of type string, boolean or integer. Enum string fields "
                    "and strings with formats are allowed."
                ),
            )
        elif text in seen:
            errors.duplicate(field_path, text)
        seen.add(text)
    errors.at_most_items(path, seen, limit=MAX_SELECTABLE_FIELDS)


def _column(column: JsonObject, path: str, errors: FieldErrors) -> None:
    errors.check_present(column, "name", path)
    errors.one_of(column, "type", path, supported=COLUMN_TYPES)
    if column.get("format"):
        errors.one_of(column, "format", path, supported=COLUMN_FORMATS)
    if errors.check_present(column, "jsonPath", path) and not column["jsonPath"].startswith("."):
        errors.invalid(f"{path}.jsonPath", column["jsonPath"], "must be a simple json path starting with .")


def _scale(scale: JsonObject, path: str, errors: FieldErrors) -> None:
    roots = {
        "specReplicasPath": (".spec",),
        "statusReplicasPath": (".status",),
        "labelSelectorPath": (".spec", ".status"),
    }
    for field, starts in roots.items():
        text = scale.get(field)
        if not text:
            if field != "labelSelectorPath":
                errors.required(f"{path}.{field}")
            continue
        if jsonpath.fields(text) is None:
            errors.invalid(f"{path}.{field}", text, "should be a json path without array notation")
        if not text.startswith(tuple(f"{start}." for start in starts)):
            allowed_roots = " or ".join(starts)
            errors.invalid(f"{path}.{field}", text, f"should be a json path under {allowed_roots}")


def _conversion(conversion: JsonObject, path: str, errors: FieldErrors) -> None:
    errors.one_of(conversion, "strategy", path, supported=("None", "Webhook"))
    webhook = conversion.get("webhook")
    if conversion.get("strategy") != "Webhook":
        if webhook:
            errors.forbidden(f"{path}.webhook", "should not be set when strategy is not set to Webhook")
        return
    if webhook is None or "clientConfig" not in webhook:
        errors.required(f"{path}.webhook.clientConfig", "required when strategy is set to Webhook")
        return
    webhooks.client_config(webhook["clientConfig"], f"{path}.webhook.clientConfig", errors)
    versions = webhook.get("conversionReviewVersions") or ()
    webhooks.review_versions(versions, f"{path}.webhook.conversionReviewVersions", errors)
