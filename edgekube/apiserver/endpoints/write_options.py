"""Validates the CreateOptions, UpdateOptions and PatchOptions (meta/v1) in the query of a write."""

from collections.abc import Mapping

from edgekube.api.field_errors import FieldErrors
from edgekube.apiserver.registry import errors

KINDS = {"create": "CreateOptions", "update": "UpdateOptions", "patch": "PatchOptions"}
FIELD_MANAGER_LENGTH = 128
DRY_RUN = "All"
FIELD_VALIDATIONS = ("", "Ignore", "Strict", "Warn")


def check(verb: str, query: Mapping[str, str]) -> None:
    """Raise Invalid if dryRun, fieldValidation or fieldManager has an unsupported value."""
    field_errors = FieldErrors()
    if (dry_run := query.get("dryRun", DRY_RUN)) != DRY_RUN:
        field_errors.unsupported("dryRun", [dry_run], (DRY_RUN,))
    if (validation := query.get("fieldValidation", "")) not in FIELD_VALIDATIONS:
        field_errors.unsupported("fieldValidation", validation, FIELD_VALIDATIONS)
    manager = query.get("fieldManager", "")
    if len(manager.encode(errors="replace")) > FIELD_MANAGER_LENGTH:
        field_errors.too_long("fieldManager", FIELD_MANAGER_LENGTH)
    if not manager.isprintable():
        position, character = next((at, one) for at, one in enumerate(manager) if not one.isprintable())
        detail = f"invalid character U+{ord(character):04X} (at position {position})"
        field_errors.invalid("fieldManager", manager.encode(errors="replace").decode(), detail)
    if field_errors.causes:
        raise errors.invalid(KINDS.get(verb, "DeleteOptions"), "meta.k8s.io", "", field_errors.causes)
