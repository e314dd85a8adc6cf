"""Validates Pods."""

from typing import Any

from edgekube.api.field_errors import FieldErrors
from edgekube.api.helpers.annotations import MIRROR_ANNOTATION
from edgekube.api.validation.common.edge_annotations import offline_policy
from edgekube.api.validation.pods.pod_fields import apparmor_annotations
from edgekube.api.validation.pods.pod_spec import pod_spec


def pod(tree: dict[str, Any], errors: FieldErrors) -> None:
    """Validate the annotations and the spec of a Pod."""
    spec = tree.get("spec", {})
    annotations = tree.get("metadata", {}).get("annotations", {})
    apparmor_annotations(annotations, spec, "metadata.annotations", errors=errors)
    offline_policy(annotations, "metadata.annotations", errors)
    mirror = annotations.get(MIRROR_ANNOTATION)
    if mirror is not None and not spec.get("nodeName"):
        message = "must set spec.nodeName if mirror pod annotation is set"
        errors.invalid(f"metadata.annotations[{MIRROR_ANNOTATION}]", mirror, message)
    pod_spec(spec, "spec", errors)


def mirror_unchanged(tree: dict[str, Any], old: dict[str, Any], errors: FieldErrors) -> None:
    """Check that an update does not add, change or remove the mirror pod annotation.

    Drains, evictions and Services rely on this annotation.

    Args:
        tree: The updated Pod.
        old: The stored Pod.
    """
    current, before = (
        (each.get("metadata", {}).get("annotations") or {}).get(MIRROR_ANNOTATION) for each in (tree, old)
    )
    if current != before:
        action = "add" if before is None else "remove or update"
        errors.forbidden(
            f"metadata.annotations[{MIRROR_ANNOTATION}]", f"may not {action} mirror pod annotation"
        )


def new_pod(tree: dict[str, Any], errors: FieldErrors) -> None:
    """Check the validation rules that apply only when a Pod is created."""
    if tree.get("spec", {}).get("ephemeralContainers"):
        errors.forbidden("spec.ephemeralContainers", "cannot be set on create")
    for index, volume in enumerate(tree.get("spec", {}).get("volumes", ())):
        if "image" in volume:  # A template may omit the reference for a webhook to fill in.
            errors.check_present(volume["image"], "reference", f"spec.volumes[{index}].image")
