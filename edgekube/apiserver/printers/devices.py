"""Table printers for the Dynamic Resource Allocation API (resource.k8s.io)."""

from datetime import datetime
from typing import Any

from edgekube.apiserver.printers.base import AGE, Printer, age, columns, name
from edgekube.lib.json_types import JsonObject


def claim_cells(claim: JsonObject, now: datetime) -> list[Any]:
    """Return the table row for a ResourceClaim."""
    status = claim.get("status") or {}
    states = {
        "deleted": claim["metadata"].get("deletionTimestamp"),
        "allocated": "allocation" in status,
        "reserved": status.get("reservedFor"),
    }
    return [name(claim), ",".join(filter(states.get, states)) or "pending", age(claim, now)]


def slice_cells(resource_slice: JsonObject, now: datetime) -> list[Any]:
    """Return the table row for a ResourceSlice."""
    spec = resource_slice.get("spec") or {}
    return [
        name(resource_slice),
        spec.get("nodeName", ""),
        spec.get("driver", ""),
        spec.get("pool", {}).get("name", ""),
        age(resource_slice, now),
    ]


_NAME_AND_AGE = Printer(columns(AGE), lambda obj, now: [name(obj), age(obj, now)])
PRINTERS = {
    "deviceclasses.resource.k8s.io": _NAME_AND_AGE,
    "devicetaintrules.resource.k8s.io": _NAME_AND_AGE,
    "resourceclaims.resource.k8s.io": Printer(columns("State", AGE), claim_cells),
    "resourceclaimtemplates.resource.k8s.io": _NAME_AND_AGE,
    "resourceslices.resource.k8s.io": Printer(columns("Node", "Driver", "Pool", AGE), slice_cells),
}
