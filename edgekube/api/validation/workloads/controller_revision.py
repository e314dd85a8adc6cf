"""Validates ControllerRevisions."""

from edgekube.api.field_errors import FieldErrors
from edgekube.lib.json_types import JsonObject


def controller_revision(tree: JsonObject, errors: FieldErrors) -> None:
    """Validate a ControllerRevision."""
    if tree.get("data") is None:
        errors.required("data", "data is mandatory")
    errors.at_least(tree, "revision", "")


def update(tree: JsonObject, old: JsonObject, errors: FieldErrors) -> None:
    """Check that an update does not change the data of a ControllerRevision.

    Args:
        tree: The updated ControllerRevision.
        old: The stored ControllerRevision.
    """
    errors.unchanged(tree, old, "data", "")
