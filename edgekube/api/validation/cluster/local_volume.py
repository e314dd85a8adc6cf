"""Validates LocalVolumes."""

from pathlib import PurePosixPath

import msgspec

from edgekube.api.edge.local_volumes import LocalVolumeSpec, LocalVolumeStatus
from edgekube.api.field_errors import FieldErrors
from edgekube.lib.json_types import JsonObject


def local_volume(tree: JsonObject, errors: FieldErrors) -> None:
    """Validate a LocalVolume."""
    # The schema does not check enumerations, and controllers could not decode an unknown value.
    for field, kind in (("spec", LocalVolumeSpec), ("status", LocalVolumeStatus)):
        try:
            msgspec.convert(tree.get(field, {}), kind)
        except msgspec.ValidationError as error:
            errors.invalid(field, "object", str(error).replace("`$", f"`{field}"))
    if "spec" not in tree:
        errors.required("spec")
    spec = tree.get("spec", {})
    for field, minimum in (("epoch", 1), ("copies", 1), ("copyIntervalSeconds", 0), ("maxCopyAgeSeconds", 0)):
        if spec.get(field, minimum) < minimum:
            errors.invalid(f"spec.{field}", spec[field], f"must be greater than or equal to {minimum}")
    if "request" in spec:
        errors.check_present(spec["request"], "id", "spec.request")
    _placements(spec, errors, prefix=f"{tree.get('metadata', {}).get('name', '')}_")


def _placements(spec: JsonObject, errors: FieldErrors, *, prefix: str) -> None:
    nodes = set()
    has_primary = False
    for index, placement in enumerate(spec.get("placements", ())):
        field = f"spec.placements[{index}]"
        errors.check_present(placement, "node", field)
        if (node := placement.get("node", "")) in nodes:
            errors.invalid(f"{field}.node", node, "a node can have only one placement")
        nodes.add(node)
        if placement.get("role") == "Primary":
            if has_primary:
                errors.invalid(f"{field}.role", "Primary", "a volume can have only one primary")
            has_primary = True
        # Nodes rename and delete this directory, so it must not be an arbitrary one.
        path = PurePosixPath(placement.get("path", ""))
        if not path.is_absolute() or not path.name.startswith(prefix):
            rule = f"must be an absolute path whose last element starts with {prefix}"
            errors.invalid(f"{field}.path", placement.get("path", ""), rule)
