"""Validation of conditions in a status (apimachinery's ValidateConditions)."""

import re
from collections.abc import Sequence

from edgekube.api import names
from edgekube.api.field_errors import FieldErrors, repeated
from edgekube.lib.json_types import JsonObject

_STATES = ("False", "True", "Unknown")
_REASON = re.compile("[A-Za-z]([A-Za-z0-9_,:]*[A-Za-z0-9_])?")
_REASON_ERROR = (
    "a condition reason must start with alphabetic character, optionally followed by a string of alphanumeric "
    "characters or '_,:', and must end with an alphanumeric character or '_'"
)


def standard(conditions: Sequence[JsonObject], path: str, errors: FieldErrors) -> None:
    """Check a list of metav1.Condition."""
    _unique(conditions, path, errors)
    for index, condition in enumerate(conditions):
        here = f"{path}[{index}]"
        kind = condition.get("type", "")
        errors.each(f"{here}.type", kind, names.qualified(kind))
        if condition.get("status") not in _STATES:
            errors.unsupported(f"{here}.status", condition.get("status", ""), _STATES)
        errors.at_least(condition, "observedGeneration", here)
        errors.given(condition, "lastTransitionTime", here)
        if errors.given(condition, "reason", here) and not _REASON.fullmatch(condition["reason"]):
            errors.invalid(f"{here}.reason", condition["reason"], _REASON_ERROR)


def keyed(tree: JsonObject, _old: JsonObject, errors: FieldErrors) -> None:
    """Check a status of which no more is asked than that each condition has a type of its own."""
    conditions = tree.get("status", {}).get("conditions", ())
    _unique(conditions, "status.conditions", errors)
    for index, condition in enumerate(conditions):
        errors.given(condition, "type", f"status.conditions[{index}]")


def _unique(conditions: Sequence[JsonObject], path: str, errors: FieldErrors) -> None:
    types = [condition.get("type", "") for condition in conditions]
    for index in sorted(repeated(types)):
        errors.duplicate(f"{path}[{index}].type", types[index])
