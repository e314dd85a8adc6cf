"""Validation of Pods."""

from typing import Any

from edgekube.api.field_errors import FieldErrors
from edgekube.api.helpers.annotations import MIRROR_ANNOTATION
from edgekube.api.validation.common.edge_annotations import when_cut_off
from edgekube.api.validation.pods.pod_fields import apparmor_annotations
from edgekube.api.validation.pods.pod_spec import pod_spec


def pod(tree: dict[str, Any], errors: FieldErrors) -> None:
    """Check a Pod."""
    spec = tree.get("spec", {})
    annotations = tree.get("metadata", {}).get("annotations", {})
    apparmor_annotations(annotations, spec, "metadata.annotations", errors=errors)
    when_cut_off(annotations, "metadata.annotations", errors)
    mirror = annotations.get(MIRROR_ANNOTATION)
    if mirror is not None and not spec.get("nodeName"):
        why = "must set spec.nodeName if mirror pod annotation is set"
        errors.invalid(f"metadata.annotations[{MIRROR_ANNOTATION}]", mirror, why)
    pod_spec(spec, "spec", errors)


def mirror_unchanged(tree: dict[str, Any], old: dict[str, Any], errors: FieldErrors) -> None:
    """Check that no pod becomes a mirror pod or ceases to be one: drains, evictions and Services go by that."""
    now, before = (
        (each.get("metadata", {}).get("annotations") or {}).get(MIRROR_ANNOTATION) for each in (tree, old)
    )
    if now != before:
        deed = "add" if before is None else "remove or update"
        errors.forbidden(
            f"metadata.annotations[{MIRROR_ANNOTATION}]", f"may not {deed} mirror pod annotation"
        )


def new_pod(tree: dict[str, Any], errors: FieldErrors) -> None:
    """Check what only a new Pod may not have."""
    if tree.get("spec", {}).get("ephemeralContainers"):
        errors.forbidden("spec.ephemeralContainers", "cannot be set on create")
    for index, volume in enumerate(tree.get("spec", {}).get("volumes", ())):
        if "image" in volume:  # A template may leave it to a webhook.
            errors.given(volume["image"], "reference", f"spec.volumes[{index}].image")
