"""Validates Leases."""

from typing import Any

from edgekube.api.field_errors import FieldErrors


def lease(tree: dict[str, Any], errors: FieldErrors) -> None:
    """Validate the spec of a Lease."""
    spec = tree.get("spec", {})
    if spec.get("preferredHolder") and not spec.get("strategy"):
        errors.forbidden("spec.preferredHolder", "may only be specified when `strategy` is defined")
    errors.at_least(spec, "leaseDurationSeconds", "spec", least=1)
    errors.at_least(spec, "leaseTransitions", "spec")
