"""Validation of ControllerRevisions."""

from edgekube.api.field_errors import FieldErrors
from edgekube.lib.json_types import JsonObject


def controller_revision(tree: JsonObject, errors: FieldErrors) -> None:
    """Check a ControllerRevision."""
    if tree.get("data") is None:
        errors.required("data", "data is mandatory")
    errors.at_least(tree, "revision", "")


def update(tree: JsonObject, old: JsonObject, errors: FieldErrors) -> None:
    """Check what may not change: the form that was kept."""
    errors.unchanged(tree, old, "data", "")
