"""Validates DaemonSets (pkg/apis/apps/validation)."""

from edgekube.api.field_errors import FieldErrors
from edgekube.api.validation.workloads import workload
from edgekube.api.validation.workloads.deployment import share_of_pods
from edgekube.lib.json_types import JsonObject


def daemon_set(tree: JsonObject, errors: FieldErrors) -> None:
    """Validate a DaemonSet."""
    spec = tree.get("spec", {})
    for name in ("minReadySeconds", "revisionHistoryLimit"):
        errors.at_least(spec, name, "spec")
    workload.workload(tree, "DaemonSet", errors)
    strategy = spec.get("updateStrategy", {})
    errors.one_of(strategy, "type", "spec.updateStrategy", supported=("RollingUpdate", "OnDelete"))
    if strategy.get("type") == "RollingUpdate":
        _rolling_update(strategy.get("rollingUpdate", {}), "spec.updateStrategy.rollingUpdate", errors)


def update(tree: JsonObject, old: JsonObject, errors: FieldErrors) -> None:
    """Check that an update does not change the selector of a DaemonSet.

    Args:
        tree: The updated DaemonSet.
        old: The stored DaemonSet.
    """
    errors.unchanged(tree.get("spec", {}), old.get("spec", {}), "selector", "spec")


def _rolling_update(rolling: JsonObject, path: str, errors: FieldErrors) -> None:
    unavailable = rolling.get("maxUnavailable", 0)
    surge = rolling.get("maxSurge", 0)
    share_of_pods(unavailable, f"{path}.maxUnavailable", errors)
    share_of_pods(surge, f"{path}.maxSurge", errors)
    zero = (0, "0%")
    if unavailable not in zero and surge not in zero:
        errors.invalid(f"{path}.maxSurge", surge, "may not be set when maxUnavailable is non-zero")
    elif unavailable in zero and surge in zero:
        errors.required(f"{path}.maxUnavailable", "cannot be 0 when maxSurge is 0")
