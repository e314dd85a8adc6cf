"""Validation of runtime classes (pkg/apis/node/validation)."""

from edgekube.api import names
from edgekube.api.errors import Cause
from edgekube.api.field_errors import FieldErrors, repeated
from edgekube.api.validation.common import metadata
from edgekube.api.validation.common.resources import requirements
from edgekube.api.validation.pods.pod_spec import tolerations
from edgekube.lib.json_types import JsonObject


def runtime_class(tree: JsonObject, errors: FieldErrors) -> None:
    """Check a RuntimeClass."""
    handler = tree.get("handler", "")
    errors.each("handler", handler, names.label(handler))
    if "overhead" in tree:
        _overhead(tree["overhead"], errors)
    scheduling = tree.get("scheduling", {})
    metadata.labels(scheduling.get("nodeSelector", {}), "scheduling.nodeSelector", errors)
    given = scheduling.get("tolerations", ())
    tolerations(given, "scheduling.tolerations", errors)
    for index in sorted(repeated(given)):
        errors.duplicate(f"scheduling.tolerations[{index}]", given[index])


def update(tree: JsonObject, old: JsonObject, errors: FieldErrors) -> None:
    """Check what may not change."""
    errors.unchanged(tree, old, "handler", "")


def _overhead(overhead: JsonObject, errors: FieldErrors) -> None:
    """The rules are those of limits; only the paths differ."""
    found = FieldErrors()
    requirements({"limits": overhead.get("podFixed", {})}, "overhead", found)
    for cause in found.causes:
        field = cause.field.replace("overhead.limits", "overhead.podFixed", 1)
        errors.causes.append(Cause(cause.reason, cause.message, field))
