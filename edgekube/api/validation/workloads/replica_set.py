"""Validates ReplicaSets."""

from edgekube.api.field_errors import FieldErrors
from edgekube.api.validation.workloads import workload
from edgekube.lib.json_types import JsonObject


def replica_set(tree: JsonObject, errors: FieldErrors) -> None:
    """Validate a ReplicaSet."""
    spec = tree.get("spec", {})
    errors.at_least(spec, "replicas", "spec")
    errors.at_least(spec, "minReadySeconds", "spec")
    workload.workload(tree, "ReplicaSet", errors)
