"""Computes the quota usage of PersistentVolumeClaims and ResourceClaims.

The latter includes the devices requested from each class. See pkg/quota/v1/evaluator/core in Kubernetes.
"""

from collections import Counter
from collections.abc import Mapping
from typing import Any

from edgekube.api import quantity
from edgekube.api.helpers.annotations import STORAGE_CLASS_ANNOTATION
from edgekube.api.quota.pods import selects_class

CLASS_SUFFIX = ".storageclass.storage.k8s.io/"
_NAMES = frozenset({"persistentvolumeclaims", "count/persistentvolumeclaims", "requests.storage"})
_OF_CLASS = tuple(CLASS_SUFFIX + name for name in ("persistentvolumeclaims", "requests.storage"))

RESOURCE_CLAIMS = "count/resourceclaims.resource.k8s.io"
DEVICES = ".deviceclass.resource.k8s.io/devices"
ALL_DEVICES = 32
"""The number of devices that is charged for allocationMode All. It is the maximum that a claim can have."""


def claim_names(name: str) -> bool:
    """Return whether a resource name in a ResourceQuota limits PersistentVolumeClaims."""
    return name in _NAMES or name.endswith(_OF_CLASS)


def claim_usage(claim: Mapping[str, Any], _now: float) -> dict[str, str]:
    """Return the quota usage of a PersistentVolumeClaim.

    The claim's count and size are charged to the general quota resources, such as `requests.storage`. They
    are also charged to the quota resources of the claim's StorageClass.
    """
    spec = claim.get("spec") or {}
    usage = {"persistentvolumeclaims": "1", "count/persistentvolumeclaims": "1"}
    annotations = claim["metadata"].get("annotations") or {}
    storage_class = annotations.get(STORAGE_CLASS_ANNOTATION) or spec.get("storageClassName") or ""
    if storage_class:
        usage[f"{storage_class}{CLASS_SUFFIX}persistentvolumeclaims"] = "1"
    sizes = [
        ((spec.get("resources") or {}).get("requests") or {}).get("storage"),
        ((claim.get("status") or {}).get("allocatedResources") or {}).get("storage"),
    ]
    size = max(filter(None, sizes), key=quantity.parse, default=None)
    if size is not None:
        usage["requests.storage"] = size
        if storage_class:
            usage[f"{storage_class}{CLASS_SUFFIX}requests.storage"] = size
    return usage


def claim_in_scope(scope: Mapping[str, Any], claim: Mapping[str, Any]) -> bool:
    """Return whether a PersistentVolumeClaim matches a ResourceQuota scope.

    While its VolumeAttributesClass is changing, a claim matches both the old and the new class.
    """
    status = claim.get("status") or {}
    names = (
        (claim.get("spec") or {}).get("volumeAttributesClassName"),
        status.get("currentVolumeAttributesClassName"),
        (status.get("modifyVolumeStatus") or {}).get("targetVolumeAttributesClassName"),
    )
    return scope.get("scopeName") == "VolumeAttributesClass" and any(
        selects_class(scope, name) for name in [*filter(None, names)] or [""]
    )


def device_names(name: str) -> bool:
    """Return whether a resource name in a ResourceQuota limits ResourceClaims or their devices."""
    return name == RESOURCE_CLAIMS or name.endswith(DEVICES)


def device_usage(claim: Mapping[str, Any], _now: float) -> dict[str, str]:
    """Return the quota usage of a ResourceClaim.

    If a device request lists alternatives in `firstAvailable`, the largest count for each DeviceClass is
    charged.
    """
    total = Counter({RESOURCE_CLAIMS: 1})
    for request in claim.get("spec", {}).get("devices", {}).get("requests", ()):
        largest = Counter[str]()
        for alternative in request.get("firstAvailable") or (request["exactly"],):
            count = ALL_DEVICES if alternative.get("allocationMode") == "All" else alternative.get("count", 1)
            largest |= Counter({alternative["deviceClassName"] + DEVICES: count})
        total += largest
    return {name: str(count) for name, count in total.items()}
