"""Combine a driver's ResourceSlices into pools of devices.

The functions in this module do no I/O.
"""

from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass
from decimal import Decimal

from edgekube.api import quantity
from edgekube.api.helpers.device_taints import DeviceID, device_taints
from edgekube.api.helpers.node_affinity import matches_node_selector
from edgekube.api.types import core_v1, resource_v1

Counters = Mapping[tuple[str, str], Decimal]
"""Counter amounts, keyed by (counter set name, counter name). See KEP-4815."""


@dataclass(frozen=True, slots=True, kw_only=True)
class PoolDevice:
    """A device from a ResourceSlice, with its node selector, taints and shared counters."""

    id: DeviceID
    spec: resource_v1.Device
    node_name: str
    node_selector: core_v1.NodeSelector | None
    taints: tuple[core_v1.Taint, ...]
    counters: Counters
    """The total amounts of the pool's shared counters."""
    consumption: Mapping[str, Counters]
    """The counter amounts that each device of the pool consumes when allocated, by device name."""

    def is_reached_from(self, node: str, labels: Mapping[str, str]) -> bool:
        """Return True if pods on this node can use the device."""
        if self.node_selector is not None:
            return matches_node_selector(self.node_selector, node, labels)
        return self.node_name in {"", node}

    def qualified(self, name: str) -> str:
        """Prefix an attribute or capacity name with the driver's domain, unless it has a domain."""
        return name if "/" in name else f"{self.id.driver}/{name}"


def pool_devices(
    slices: Sequence[resource_v1.ResourceSliceSpec], rules: Collection[resource_v1.DeviceTaintRule] = ()
) -> Iterator[PoolDevice]:
    """Yield the devices in the newest generation of a pool of ResourceSlices.

    Nothing is yielded while slices are missing or a device name appears twice.
    """
    newest = max(each.pool.generation for each in slices)
    slices = [each for each in slices if each.pool.generation == newest]
    listed = [(each, device) for each in slices for device in each.devices]
    consumption = {
        device.name: _amounts({use.counter_set: use.counters for use in device.consumes_counters})
        for _, device in listed
    }
    if len(slices) != slices[0].pool.resource_slice_count or len(consumption) < len(listed):
        return
    counters = _amounts({one.name: one.counters for each in slices for one in each.shared_counters})
    for each, device in listed:
        name = DeviceID(each.driver, each.pool.name, device.name)
        yield PoolDevice(
            id=name,
            spec=device,
            node_name=each.node_name or device.node_name,
            node_selector=each.node_selector or device.node_selector,
            taints=device_taints(name, device.taints, rules=rules),
            counters=counters,
            consumption=consumption,
        )


def _amounts(sets: Mapping[str, Mapping[str, resource_v1.Counter]]) -> Counters:
    return {
        (group, name): quantity.parse(one.value)
        for group, found in sets.items()
        for name, one in found.items()
    }
