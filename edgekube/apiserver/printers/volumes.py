"""Table printers for PersistentVolumes and PersistentVolumeClaims."""

from collections.abc import Iterable
from datetime import datetime
from typing import Any

from edgekube.api.helpers.annotations import STORAGE_CLASS_ANNOTATION
from edgekube.apiserver.printers.base import AGE, UNSET, Printer, age, columns, name, spec, status
from edgekube.lib.json_types import JsonObject

MODES = {"ReadWriteOnce": "RWO", "ReadOnlyMany": "ROX", "ReadWriteMany": "RWX", "ReadWriteOncePod": "RWOP"}


def _modes(modes: Iterable[str] | None) -> str:
    return ",".join(MODES[mode] for mode in MODES if mode in (modes or ()))


def _class(obj: JsonObject) -> str:
    annotations = obj["metadata"].get("annotations") or {}
    return str(annotations.get(STORAGE_CLASS_ANNOTATION) or spec(obj).get("storageClassName") or "")


def volume_cells(volume: JsonObject, now: datetime) -> list[Any]:
    """Return the table row for a PersistentVolume."""
    object_spec = spec(volume)
    state = status(volume)
    claim = spec(volume).get("claimRef") or {}
    phase = "Terminating" if "deletionTimestamp" in volume["metadata"] else state.get("phase", "")
    return [
        name(volume),
        (object_spec.get("capacity") or {}).get("storage", ""),
        _modes(object_spec.get("accessModes")),
        object_spec.get("persistentVolumeReclaimPolicy", ""),
        phase,
        f"{claim.get('namespace', '')}/{claim.get('name', '')}" if claim else "",
        _class(volume),
        object_spec.get("volumeAttributesClassName") or UNSET,
        state.get("reason", ""),
        age(volume, now),
        object_spec.get("volumeMode") or UNSET,
    ]


def claim_cells(claim: JsonObject, now: datetime) -> list[Any]:
    """Return the table row for a PersistentVolumeClaim."""
    object_spec = spec(claim)
    state = status(claim)
    phase = "Terminating" if "deletionTimestamp" in claim["metadata"] else state.get("phase", "")
    bound = bool(object_spec.get("volumeName"))
    return [
        name(claim),
        phase,
        object_spec.get("volumeName", ""),
        (state.get("capacity") or {}).get("storage", "") if bound else "",
        _modes(state.get("accessModes")) if bound else "",
        _class(claim),
        object_spec.get("volumeAttributesClassName") or UNSET,
        age(claim, now),
        object_spec.get("volumeMode") or UNSET,
    ]


PRINTERS = {
    "persistentvolumes": Printer(
        columns(
            "Capacity",
            "Access Modes",
            "Reclaim Policy",
            "Status",
            "Claim",
            "StorageClass",
            "VolumeAttributesClass",
            "Reason",
            AGE,
            wide=("VolumeMode",),
        ),
        volume_cells,
    ),
    "persistentvolumeclaims": Printer(
        columns(
            "Status",
            "Volume",
            "Capacity",
            "Access Modes",
            "StorageClass",
            "VolumeAttributesClass",
            AGE,
            wide=("VolumeMode",),
        ),
        claim_cells,
    ),
}
