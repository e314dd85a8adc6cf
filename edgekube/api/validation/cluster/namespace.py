"""Validation of Namespaces."""

from typing import Any

from edgekube.api.field_errors import FieldErrors
from edgekube.api.validation.common import metadata


def namespace(tree: dict[str, Any], errors: FieldErrors) -> None:
    """Check a Namespace."""
    for index, name in enumerate(tree.get("spec", {}).get("finalizers", ())):
        metadata.finalizer(name, f"spec.finalizers[{index}]", errors)


def finalize(tree: dict[str, Any], _old: dict[str, Any], errors: FieldErrors) -> None:
    """Check a write to `/finalize`."""
    namespace(tree, errors)


def status(tree: dict[str, Any], _old: dict[str, Any], errors: FieldErrors) -> None:
    """Check that the phase says whether the Namespace is being deleted."""
    is_deleted = "deletionTimestamp" in tree["metadata"]
    wanted, when = ("Terminating", "is not empty") if is_deleted else ("Active", "is empty")
    if (phase := tree.get("status", {}).get("phase", "Active")) != wanted:
        errors.invalid("status.Phase", phase, f"may only be '{wanted}' if `deletionTimestamp` {when}")
