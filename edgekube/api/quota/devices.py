"""Quota usage of ResourceClaims: their number, and the devices they may get of each class."""

from collections import Counter
from collections.abc import Mapping
from typing import Any

CLAIMS = "count/resourceclaims.resource.k8s.io"
DEVICES = ".deviceclass.resource.k8s.io/devices"
ALL_DEVICES = 32
"""What allocationMode All counts as: the most that a claim can have."""


def device_names(name: str) -> bool:
    """Whether a quota name is about ResourceClaims."""
    return name == CLAIMS or name.endswith(DEVICES)


def device_usage(claim: Mapping[str, Any], _now: float) -> dict[str, str]:
    """Return a claim's usage; of alternatives the largest counts for each class."""
    total = Counter({CLAIMS: 1})
    for request in claim.get("spec", {}).get("devices", {}).get("requests", ()):
        largest = Counter[str]()
        for one in request.get("firstAvailable") or (request["exactly"],):
            count = ALL_DEVICES if one.get("allocationMode") == "All" else one.get("count", 1)
            largest |= Counter({one["deviceClassName"] + DEVICES: count})
        total += largest
    return {name: str(count) for name, count in total.items()}
