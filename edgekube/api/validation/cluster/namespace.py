"""Validates Namespaces."""

from typing import Any

from edgekube.api.field_errors import FieldErrors
from edgekube.api.helpers.annotations import annotations_of
from edgekube.api.quantity import parse_size
from edgekube.api.validation.common import metadata

MAX_STORED_BYTES = "edgekube.io/max-stored-bytes"
MAX_PUSHED_BYTES = "edgekube.io/max-pushed-bytes"


def namespace(tree: dict[str, Any], errors: FieldErrors) -> None:
    """Validate the size limit of a Namespace, and the finalizers in its spec."""
    _size_limit(tree, errors)
    for index, name in enumerate(tree.get("spec", {}).get("finalizers", ())):
        metadata.finalizer(name, f"spec.finalizers[{index}]", errors)


def _size_limit(tree: dict[str, Any], errors: FieldErrors) -> None:
    for name in (MAX_STORED_BYTES, MAX_PUSHED_BYTES):
        if (text := annotations_of(tree).get(name)) is None:
            continue
        try:
            parse_size(text)
        except ValueError:
            errors.invalid(
                f"metadata.annotations[{name}]",
                text,
                "must be a size such as 256Mi or 1Gi. Remove the annotation to use the default limit",
            )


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
    _size_limit(tree, errors)
    is_deleted = "deletionTimestamp" in tree["metadata"]
    expected, when = ("Terminating", "is not empty") if is_deleted else ("Active", "is empty")
    if (phase := tree.get("status", {}).get("phase", "Active")) != expected:
        errors.invalid("status.Phase", phase, f"may only be '{expected}' if `deletionTimestamp` {when}")
