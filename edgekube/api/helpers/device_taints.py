"""Allocated devices of claims, and taints of devices (KEP-5055) in the form of nodes' taints. Pure."""

from collections.abc import Iterable
from typing import NamedTuple

import msgspec

from edgekube.api.types import core_v1, resource_v1

Results = tuple[resource_v1.DeviceRequestAllocationResult, ...]


class DeviceID(NamedTuple):
    """A device's name in the cluster."""

    driver: str
    pool: str
    device: str


def results_of(claim: resource_v1.ResourceClaim) -> Results:
    """Return the devices allocated to a claim."""
    allocation = claim.status.allocation
    return allocation.devices.results if allocation and allocation.devices else ()


def device_id(
    result: resource_v1.DeviceRequestAllocationResult | resource_v1.AllocatedDeviceStatus,
) -> DeviceID:
    """Return the name of an allocated device."""
    return DeviceID(result.driver, result.pool, result.device)


def device_taints(
    device: DeviceID, own: Iterable[resource_v1.DeviceTaint], *, rules: Iterable[resource_v1.DeviceTaintRule]
) -> tuple[core_v1.Taint, ...]:
    """Return the taints that its driver and DeviceTaintRules give a device."""
    added = (rule.spec.taint for rule in rules if selects(rule.spec.device_selector, device))
    return tuple(core_v1.Taint(key=each.key, value=each.value, effect=each.effect) for each in (*own, *added))


def device_tolerations(tolerations: Iterable[resource_v1.DeviceToleration]) -> tuple[core_v1.Toleration, ...]:
    """Return a request's tolerations as those of a pod."""
    return tuple(msgspec.convert(each, core_v1.Toleration, from_attributes=True) for each in tolerations)


def selects(selector: resource_v1.DeviceTaintSelector | None, device: DeviceID) -> bool:
    """Tell whether a rule's selector means a device; without one it means none."""
    return selector is not None and all(
        getattr(selector, part) in {"", getattr(device, part)} for part in device._fields
    )
