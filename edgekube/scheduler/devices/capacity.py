"""Whether a device can be allocated once more: consumable capacity (KEP-5075) and partitions (KEP-4815). Pure."""

import math
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from edgekube.api.helpers.device_taints import DeviceID
from edgekube.api.helpers.pod_resources import text
from edgekube.api.quantity import parse
from edgekube.api.types import resource_v1
from edgekube.scheduler.devices.pools import PoolDevice


class DeviceShare(NamedTuple):
    """One allocation of a device, and how much it takes of each capacity; None for the whole device."""

    id: DeviceID
    consumed: Mapping[str, str] | None


def share_of(device: PoolDevice, wanted: resource_v1.CapacityRequirements | None) -> DeviceShare | None:
    """Return what a request would take of a device; None when the device cannot serve it even if it is free."""
    asked = {device.qualified(name): amount for name, amount in wanted.requests.items()} if wanted else {}
    consumed = {}
    for name, capacity in device.spec.capacity.items():
        amount = _rounded(asked.pop(device.qualified(name), ""), capacity)
        if not amount or parse(amount) > parse(capacity.value):
            return None
        consumed[name] = amount
    return (
        None
        if asked
        else DeviceShare(device.id, consumed if device.spec.allow_multiple_allocations else None)
    )


def _rounded(asked: str, capacity: resource_v1.DeviceCapacity) -> str:
    """Return the least amount that the device's policy allows for a request; "" when there is none."""
    policy = capacity.request_policy or resource_v1.CapacityRequestPolicy()
    if not asked:
        return policy.default or capacity.value
    if policy.valid_values:
        return min((one for one in policy.valid_values if parse(one) >= parse(asked)), key=parse, default="")
    if (span := policy.valid_range) is None:
        return asked
    least = parse(span.min)
    step = parse(span.step or "0")
    above = max(parse(asked), least) - least
    amount = least + (math.ceil(above / step) * step if step > 0 else above)
    return "" if span.max and amount > parse(span.max) else text(amount, span.min)


def has_room(device: PoolDevice, share: DeviceShare, *, others: Sequence[DeviceShare]) -> bool:
    """Tell whether `share` of a device can be had beside the `others` of its pool."""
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
