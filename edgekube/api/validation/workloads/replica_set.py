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


def update(tree: JsonObject, old: JsonObject, errors: FieldErrors) -> None:
    """Check that an update does not change the selector of a ReplicaSet.

    Args:
        tree: The updated ReplicaSet.
        old: The stored ReplicaSet.
    """
    errors.unchanged(tree.get("spec", {}), old.get("spec", {}), "selector", "spec")
