"""Reads the allocated devices of ResourceClaims and their device taints (KEP-5055).

Device taints and tolerations are converted to the core types, so that the code for node taints can match
them. The functions in this module do no I/O.
"""

from collections.abc import Iterable
from typing import NamedTuple

import msgspec

from edgekube.api.types import core_v1, resource_v1

Results = tuple[resource_v1.DeviceRequestAllocationResult, ...]


class DeviceID(NamedTuple):
    """The cluster-wide identifier of a device."""

    driver: str
    pool: str
    device: str


def results_of(claim: resource_v1.ResourceClaim) -> Results:
    """Return the devices that are allocated to a ResourceClaim."""
    allocation = claim.status.allocation
    return allocation.devices.results if allocation and allocation.devices else ()


def device_id(
    result: resource_v1.DeviceRequestAllocationResult | resource_v1.AllocatedDeviceStatus,
) -> DeviceID:
    """Return the identifier of an allocated device."""
    return DeviceID(result.driver, result.pool, result.device)


def device_taints(
    device: DeviceID,
    driver_taints: Iterable[resource_v1.DeviceTaint],
    *,
    rules: Iterable[resource_v1.DeviceTaintRule],
) -> tuple[core_v1.Taint, ...]:
    """Return all taints of a device, from both its driver and DeviceTaintRules.

    Args:
        device: The identifier of the device.
        driver_taints: The taints that the driver published for the device.
        rules: All DeviceTaintRules. Only those that select the device apply.
    """
    added = (rule.spec.taint for rule in rules if selects(rule.spec.device_selector, device))
    return tuple(
        core_v1.Taint(key=each.key, value=each.value, effect=each.effect) for each in (*driver_taints, *added)
    )


def device_tolerations(tolerations: Iterable[resource_v1.DeviceToleration]) -> tuple[core_v1.Toleration, ...]:
    """Convert the tolerations of a device request to pod tolerations."""
    return tuple(msgspec.convert(each, core_v1.Toleration, from_attributes=True) for each in tolerations)


def selects(selector: resource_v1.DeviceTaintSelector | None, device: DeviceID) -> bool:
    """Return whether the selector of a DeviceTaintRule matches a device.

    If `selector` is None, no device matches.
    """
    return selector is not None and all(
        getattr(selector, part) in {"", getattr(device, part)} for part in device._fields
    )
