"""Validates VolumeAttachments (pkg/apis/storage/validation)."""

from edgekube.api import names
from edgekube.api.field_errors import FieldErrors
from edgekube.api.validation.common.drivers import driver_name
from edgekube.api.validation.pods.persistent_volumes import inline_spec
from edgekube.lib.json_types import JsonObject

MAX_METADATA_BYTES = 256 << 10
MAX_MESSAGE_BYTES = 1024
_EXACTLY_ONE = "must specify exactly one of inlineVolumeSpec and persistentVolumeName"


def volume_attachment(tree: JsonObject, errors: FieldErrors) -> None:
    """Validate a VolumeAttachment."""
    spec = tree.get("spec", {})
    driver_name(spec.get("attacher", ""), "spec.attacher", errors)
    source = spec.get("source", {})
    if not source:
        errors.required("spec.source", _EXACTLY_ONE)
    elif len(source) > 1:
        errors.forbidden("spec.source", _EXACTLY_ONE)
    elif "inlineVolumeSpec" in source:
        inline_spec(source["inlineVolumeSpec"], "spec.source.inlineVolumeSpec", errors)
    else:
        errors.present_and_well_formed(source, "spec.source", persistentVolumeName=names.subdomain)
    errors.well_formed_if_present(spec, "spec", nodeName=names.subdomain)


def update(tree: JsonObject, old: JsonObject, errors: FieldErrors) -> None:
    """Check that an update does not change the spec of a VolumeAttachment.

    Args:
        tree: The updated VolumeAttachment.
        old: The stored VolumeAttachment.
    """
    errors.unchanged(tree, old, "spec", "")


def status(tree: JsonObject, _old: JsonObject, errors: FieldErrors) -> None:
    """Validate the sizes of the metadata and the errors in the status of a VolumeAttachment."""
    current = tree.get("status", {})
    if (
        sum(len(key) + len(value) for key, value in current.get("attachmentMetadata", {}).items())
        > MAX_METADATA_BYTES
    ):
        errors.too_long("status.attachmentMetadata", MAX_METADATA_BYTES)
    for field in ("attachError", "detachError"):
        errors.at_most_bytes(current.get(field, {}), f"status.{field}", message=MAX_MESSAGE_BYTES)
        errors.at_least(current.get(field, {}), "errorCode", f"status.{field}")
