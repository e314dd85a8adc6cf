"""Validation of priority classes (pkg/apis/scheduling/validation)."""

from edgekube.api.field_errors import FieldErrors
from edgekube.lib.json_types import JsonObject

HIGHEST = 1_000_000_000
"""The most a user may give a class."""
SYSTEM = "system-"
SYSTEM_CLASSES = {"system-node-critical": 2_000_001_000, "system-cluster-critical": 2_000_000_000}
_POLICIES = ("Never", "PreemptLowerPriority")


def priority_class(tree: JsonObject, errors: FieldErrors) -> None:
    """Check a PriorityClass."""
    name = tree["metadata"].get("name", "")
    value = tree.get("value", 0)
    if name.startswith(SYSTEM):
        if why := _not_system(name, value, globally=tree.get("globalDefault", False)):
            errors.forbidden(
                "metadata.name",
                f"priority class names with '{SYSTEM}' prefix are reserved for system use only. error: {why}",
            )
    elif value > HIGHEST:
        errors.forbidden("value", f"maximum allowed value of a user defined priority is {HIGHEST}")
    policy = tree.get("preemptionPolicy")
    if policy and policy not in _POLICIES:
        errors.unsupported("preemptionPolicy", policy, _POLICIES)


def update(tree: JsonObject, old: JsonObject, errors: FieldErrors) -> None:
    """Check what may not change."""
    if tree.get("value", 0) != old.get("value", 0):
        errors.forbidden("value", "may not be changed in an update.")
    errors.unchanged(tree, old, "preemptionPolicy", "")


def _not_system(name: str, value: int, *, globally: bool) -> str:
    if name not in SYSTEM_CLASSES:
        return f"{name} is not a known system priority class"
    if value != SYSTEM_CLASSES[name]:
        return f"value of {name} PriorityClass must be {SYSTEM_CLASSES[name]}"
    return f"globalDefault of {name} PriorityClass must be false" if globally else ""
