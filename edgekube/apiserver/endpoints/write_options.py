"""CreateOptions, UpdateOptions and PatchOptions in the query of a write (meta/v1)."""

from collections.abc import Mapping

from edgekube.api.field_errors import FieldErrors
from edgekube.apiserver.registry import errors

KINDS = {"create": "CreateOptions", "update": "UpdateOptions", "patch": "PatchOptions"}
FIELD_MANAGER_LENGTH = 128
DRY_RUN = "All"
FIELD_VALIDATIONS = ("", "Ignore", "Strict", "Warn")


def check(verb: str, query: Mapping[str, str]) -> None:
    """Raise Invalid for values that do not exist."""
    found = FieldErrors()
    if (dry_run := query.get("dryRun", DRY_RUN)) != DRY_RUN:
        found.unsupported("dryRun", [dry_run], (DRY_RUN,))
    if (validation := query.get("fieldValidation", "")) not in FIELD_VALIDATIONS:
        found.unsupported("fieldValidation", validation, FIELD_VALIDATIONS)
    manager = query.get("fieldManager", "")
    if len(manager.encode(errors="replace")) > FIELD_MANAGER_LENGTH:
        found.too_long("fieldManager", FIELD_MANAGER_LENGTH)
    if not manager.isprintable():
        place, letter = next((at, one) for at, one in enumerate(manager) if not one.isprintable())
        detail = f"invalid character U+{ord(letter):04X} (at position {place})"
        found.invalid("fieldManager", manager.encode(errors="replace").decode(), detail)
    if found.causes:
        raise errors.invalid(KINDS.get(verb, "DeleteOptions"), "meta.k8s.io", "", found.causes)
