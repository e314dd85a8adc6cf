"""Validates PodDisruptionBudgets (pkg/apis/policy/validation)."""

from edgekube.api.field_errors import FieldErrors
from edgekube.api.validation.common import conditions
from edgekube.api.validation.common.label_selector import label_selector
from edgekube.api.validation.workloads import workload
from edgekube.api.validation.workloads.deployment import share_of_pods
from edgekube.lib.json_types import JsonObject


def disruption_budget(tree: JsonObject, errors: FieldErrors) -> None:
    """Validate a PodDisruptionBudget."""
    spec = tree.get("spec", {})
    if "minAvailable" in spec and "maxUnavailable" in spec:
        errors.invalid("spec", spec, "minAvailable and maxUnavailable cannot be both set")
    for field in ("minAvailable", "maxUnavailable"):
        if spec.get(field) is not None:
            share_of_pods(spec[field], f"spec.{field}", errors)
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
