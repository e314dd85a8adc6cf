"""Validates StorageVersionMigrations (pkg/apis/storagemigration/validation)."""

import re

from edgekube.api import names
from edgekube.api.field_errors import FieldErrors
from edgekube.api.helpers.conditions import is_condition_true
from edgekube.api.validation.common import conditions
from edgekube.lib.json_types import JsonObject

_RESOURCE_VERSION = re.compile("[1-9][0-9]*")
_OUTCOMES = ("Succeeded", "Failed")


def migration(tree: JsonObject, errors: FieldErrors) -> None:
    """Validate the name of the resource to migrate. The resource does not have to exist."""
    target = tree.get("spec", {}).get("resource", {})
    errors.present_and_well_formed(target, "spec.resource", resource=names.label_1035)
    errors.well_formed(target, "spec.resource", group=names.subdomain)


def update(tree: JsonObject, old: JsonObject, errors: FieldErrors) -> None:
    """Check that the resource to migrate has not changed."""
    if _target(tree) != _target(old):
        errors.invalid("spec", tree.get("spec"), "field is immutable")


def status(tree: JsonObject, old: JsonObject, errors: FieldErrors) -> None:
    """Validate a status update. The resource version and the outcome are final once they are set."""
    version = tree.get("status", {}).get("resourceVersion", "")
    if version and not _RESOURCE_VERSION.fullmatch(version):
        errors.invalid("status.resourceVersion", version, "must be a positive integer")
    if old.get("status", {}).get("resourceVersion"):
        errors.unchanged(tree.get("status", {}), old["status"], "resourceVersion", "status")
    listed = tree.get("status", {}).get("conditions", ())
    conditions.standard(listed, "status.conditions", errors)
    if all(is_condition_true(tree, outcome) for outcome in _OUTCOMES):
        errors.invalid("status.conditions", listed, "Succeeded and Failed cannot both be true")
    for outcome in _OUTCOMES:
        if is_condition_true(old, outcome) and not is_condition_true(tree, outcome):
            errors.invalid("status.conditions", listed, f"{outcome} must stay true once it is true")


def _target(tree: JsonObject) -> tuple[str, str]:
    target = tree.get("spec", {}).get("resource", {})
    return target.get("group", ""), target.get("resource", "")
