"""Validates PodDisruptionBudgets (pkg/apis/policy/validation)."""

from edgekube.api import names
from edgekube.api.field_errors import FieldErrors
from edgekube.api.validation.common import conditions
from edgekube.api.validation.common.label_selector import label_selector
from edgekube.api.validation.workloads import workload
from edgekube.api.validation.workloads.deployment import int_or_percent
from edgekube.lib.json_types import JsonObject


def disruption_budget(tree: JsonObject, errors: FieldErrors) -> None:
    """Validate a PodDisruptionBudget."""
    spec = tree.get("spec", {})
    if "minAvailable" in spec and "maxUnavailable" in spec:
        errors.invalid("spec", spec, "minAvailable and maxUnavailable cannot be both set")
    for field in ("minAvailable", "maxUnavailable"):
        value = spec.get(field)
        if value is None:
            continue
        int_or_percent(value, f"spec.{field}", errors)
        if isinstance(value, str) and not names.percent(value) and int(value[:-1]) > 100:
            errors.invalid(f"spec.{field}", value, "must not be greater than 100%")
    if "selector" in spec:
        label_selector(spec["selector"], "spec.selector", errors)
    if "unhealthyPodEvictionPolicy" in spec:
        errors.one_of(
            spec, "unhealthyPodEvictionPolicy", "spec", supported=("AlwaysAllow", "IfHealthyBudget")
        )


def status(tree: JsonObject, old: JsonObject, errors: FieldErrors) -> None:
    """Validate the counters and conditions in the status of a PodDisruptionBudget.

    Args:
        tree: The whole PodDisruptionBudget after the write.
        old: The stored PodDisruptionBudget.
    """
    workload.counts(tree, old, errors)
    conditions.standard(tree.get("status", {}).get("conditions", ()), "status.conditions", errors)
