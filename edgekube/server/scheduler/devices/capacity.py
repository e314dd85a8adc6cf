"""Check whether a device has enough capacity for another allocation.

This covers consumable capacity (KEP-5075) and partitionable devices (KEP-4815). The functions in this module
do no I/O.
"""

import math
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from edgekube.api.helpers.device_taints import DeviceID
from edgekube.api.helpers.pod_resources import text
from edgekube.api.quantity import parse
from edgekube.api.types import resource_v1
from edgekube.server.scheduler.devices.pools import PoolDevice


class DeviceShare(NamedTuple):
    """The part of a device that one allocation uses.

    `consumed` maps each capacity of the device to the amount used. It is None if the whole device is used.
    """

    id: DeviceID
    consumed: Mapping[str, str] | None


def share_of(device: PoolDevice, requirements: resource_v1.CapacityRequirements | None) -> DeviceShare | None:
    """Return the share of a device's capacity that a ResourceClaim's request would consume.

    The result is None if even an unused device could not satisfy the request.
    """
    requested = (
        {device.qualified(name): amount for name, amount in requirements.requests.items()}
        if requirements
        else {}
    )
    consumed = {}
    for name, capacity in device.spec.capacity.items():
        amount = _rounded(requested.pop(device.qualified(name), ""), capacity)
        if not amount or parse(amount) > parse(capacity.value):
            return None
        consumed[name] = amount
    return (
        None
        if requested
        else DeviceShare(device.id, consumed if device.spec.allow_multiple_allocations else None)
    )


def _rounded(requested: str, capacity: resource_v1.DeviceCapacity) -> str:
    """Round a requested capacity up to an amount that the device's request policy allows.

    Return "" if the policy allows no amount that is large enough.
    """
    policy = capacity.request_policy or resource_v1.CapacityRequestPolicy()
    if not requested:
        return policy.default or capacity.value
    if policy.valid_values:
        return min(
            (one for one in policy.valid_values if parse(one) >= parse(requested)), key=parse, default=""
        )
    if (span := policy.valid_range) is None:
        return requested
    least = parse(span.min)
    step = parse(span.step or "0")
    above = max(parse(requested), least) - least
    amount = least + (math.ceil(above / step) * step if step > 0 else above)
    return "" if span.max and amount > parse(span.max) else text(amount, span.min)


def has_room(device: PoolDevice, share: DeviceShare, *, others: Sequence[DeviceShare]) -> bool:
    """Return True if a share of a device can be allocated in addition to existing ones.

    Args:
        device: The device to allocate.
        share: The new allocation.
        others: The existing allocations in the device's pool.
    """
    same = [each.consumed for each in (*others, share) if each.id == device.id]
    if len(same) > 1:
        return None not in same and all(
            sum(parse(each.get(name, "0")) for each in same if each) <= parse(capacity.value)
            for name, capacity in device.spec.capacity.items()
        )
    active = {each.id.device for each in (*others, share)}
    return all(
        sum(device.consumption.get(name, {}).get(counter, 0) for name in active)
        <= device.counters.get(counter, -1)
        for counter in device.consumption[device.id.device]
    )
