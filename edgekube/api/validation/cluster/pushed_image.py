"""Validates PushedImages."""

import re

from edgekube.api.edge.pushed_images import MAX_PREVIOUS_DIGESTS, pushed_image_name
from edgekube.api.field_errors import FieldErrors
from edgekube.lib.clock import parse_datetime
from edgekube.lib.json_types import JsonObject

MAX_IMAGE_BYTES = 512
MAX_PLATFORMS = 32


def pushed_image(tree: JsonObject, errors: FieldErrors) -> None:
    """Validate a PushedImage."""
    spec = tree.get("spec", {})
    errors.at_most_bytes(spec, "spec", image=MAX_IMAGE_BYTES)
    errors.well_formed(spec, "spec", image=_image, digest=_digest, pushedAt=_time)
    for field in ("image", "digest"):
        errors.check_present(spec, field, "spec")
    name = tree.get("metadata", {}).get("name", "")
    if (expected := pushed_image_name(spec.get("image", ""))) and name != expected:
        errors.invalid("metadata.name", name, f"must be {expected}, because it derives from spec.image")
    lists = (("previousDigests", MAX_PREVIOUS_DIGESTS, _digest), ("platforms", MAX_PLATFORMS, _platform))
    for field, limit, rule in lists:
        values = spec.get(field, ())
        errors.at_most_items(f"spec.{field}", values, limit=limit)
        for index, value in enumerate(values[:limit]):
            errors.each(f"spec.{field}[{index}]", value, rule(value))
    for index, value in enumerate(tree.get("status", {}).get("retainedDigests", ())):
        errors.each(f"status.retainedDigests[{index}]", value, _digest(value))


def _image(text: str) -> list[str]:
    is_valid = re.fullmatch(r"[\w.:/\[\]-]+", text, re.ASCII)
    return [] if is_valid else ["must be an image name without a digest, such as myapp:1"]


def _digest(text: str) -> list[str]:
    is_valid = re.fullmatch(r"sha256:[0-9a-f]{64}", text)
    return [] if is_valid else ["must be sha256: followed by 64 lowercase hexadecimal digits"]


def _platform(text: str) -> list[str]:
    return (
        [] if re.fullmatch(r"[\w./-]{1,64}", text, re.ASCII) else ["must be a platform such as linux/arm64"]
    )


def _time(text: str) -> list[str]:
    try:
        parse_datetime(text)
    except ValueError:
        return ["must be a time in RFC 3339 format, such as 2026-01-31T12:00:00Z"]
    return []
