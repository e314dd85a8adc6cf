"""Validates DaemonSets (pkg/apis/apps/validation)."""

import re

from edgekube.api.field_errors import FieldErrors
from edgekube.api.validation.workloads import workload
from edgekube.api.validation.workloads.deployment import is_zero, share_of_pods
from edgekube.lib.json_types import JsonObject

TEMPLATE_GENERATION = "deprecated.daemonset.template.generation"
GENERATION_PATTERN = "[-+]?[0-9]{1,18}"


def daemon_set(tree: JsonObject, errors: FieldErrors) -> None:
    """Validate a DaemonSet."""
    spec = tree.get("spec", {})
    for name in ("minReadySeconds", "revisionHistoryLimit"):
        errors.at_least(spec, name, "spec")
    workload.workload(tree, "DaemonSet", errors)
    generation = tree.get("metadata", {}).get("annotations", {}).get(TEMPLATE_GENERATION, "0")
    if not re.fullmatch(GENERATION_PATTERN, generation):
        errors.invalid(f"metadata.annotations[{TEMPLATE_GENERATION}]", generation, "must be an integer")
    strategy = spec.get("updateStrategy", {})
    errors.one_of(strategy, "type", "spec.updateStrategy", supported=("RollingUpdate", "OnDelete"))
    if strategy.get("type") == "RollingUpdate":
        _rolling_update(strategy.get("rollingUpdate", {}), "spec.updateStrategy.rollingUpdate", errors)


def _rolling_update(rolling: JsonObject, path: str, errors: FieldErrors) -> None:
    unavailable = rolling.get("maxUnavailable", 0)
    surge = rolling.get("maxSurge", 0)
    share_of_pods(unavailable, f"{path}.maxUnavailable", errors)
    share_of_pods(surge, f"{path}.maxSurge", errors)
    if not is_zero(unavailable) and not is_zero(surge):
        errors.invalid(f"{path}.maxSurge", surge, "may not be set when maxUnavailable is non-zero")
    elif is_zero(unavailable) and is_zero(surge):
        errors.required(f"{path}.maxUnavailable", "cannot be 0 when maxSurge is 0")
