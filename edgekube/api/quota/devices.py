"""Computes the quota usage of ResourceClaims, including the devices requested from each class."""

from collections import Counter
from collections.abc import Mapping
from typing import Any

CLAIMS = "count/resourceclaims.resource.k8s.io"
DEVICES = ".deviceclass.resource.k8s.io/devices"
ALL_DEVICES = 32
"""The number of devices that is charged for allocationMode All. It is the maximum that a claim can have."""


def device_names(name: str) -> bool:
    """Return whether a resource name in a ResourceQuota limits ResourceClaims or their devices."""
    return name == CLAIMS or name.endswith(DEVICES)


def device_usage(claim: Mapping[str, Any], _now: float) -> dict[str, str]:
    """Return the quota usage of a ResourceClaim.

    If a device request lists alternatives in `firstAvailable`, the largest count for each DeviceClass is
    charged.
    """
    total = Counter({CLAIMS: 1})
    for request in claim.get("spec", {}).get("devices", {}).get("requests", ()):
        largest = Counter[str]()
        for alternative in request.get("firstAvailable") or (request["exactly"],):
            count = ALL_DEVICES if alternative.get("allocationMode") == "All" else alternative.get("count", 1)
            largest |= Counter({alternative["deviceClassName"] + DEVICES: count})
        total += largest
    return {name: str(count) for name, count in total.items()}
