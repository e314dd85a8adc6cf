"""Validates Namespaces."""

from typing import Any

from edgekube.api.field_errors import FieldErrors
from edgekube.api.validation.common import metadata


def namespace(tree: dict[str, Any], errors: FieldErrors) -> None:
    """Validate the finalizers in the spec of a Namespace."""
    for index, name in enumerate(tree.get("spec", {}).get("finalizers", ())):
        metadata.finalizer(name, f"spec.finalizers[{index}]", errors)


def finalize(tree: dict[str, Any], _old: dict[str, Any], errors: FieldErrors) -> None:
    """Validate a write to the `/finalize` subresource of a Namespace.

    Args:
        tree: The whole Namespace after the write, not only its finalizers.
        _old: The stored Namespace. This rule does not use it.
    """
    namespace(tree, errors)


def status(tree: dict[str, Any], _old: dict[str, Any], errors: FieldErrors) -> None:
    """Check that the phase is Terminating if the Namespace is being deleted, and Active otherwise.

    Args:
        tree: The whole Namespace after the write, not only its status.
        _old: The stored Namespace. This rule does not use it.
    """
    is_deleted = "deletionTimestamp" in tree["metadata"]
    expected, when = ("Terminating", "is not empty") if is_deleted else ("Active", "is empty")
    if (phase := tree.get("status", {}).get("phase", "Active")) != expected:
        errors.invalid("status.Phase", phase, f"may only be '{expected}' if `deletionTimestamp` {when}")
