"""What the scheduler knows of devices: those of each node, their classes, and which claim has which."""

from collections.abc import Collection, Iterator
from dataclasses import dataclass, field

from edgekube.api.devices import DRIVER
from edgekube.api.resource import Key, key_of
from edgekube.api.types import resource_v1

Results = tuple[resource_v1.DeviceRequestAllocationResult, ...]


def results_of(claim: resource_v1.ResourceClaim) -> Results:
    """Return the devices allocated to a claim."""
    allocation = claim.status.allocation
    return allocation.devices.results if allocation and allocation.devices else ()


@dataclass(slots=True)
class DeviceState:
    """Only the boards' own driver counts, whose pools are nodes: no agent could prepare another's devices."""

    devices: dict[str, tuple[resource_v1.Device, ...]] = field(default_factory=dict)
    """By node."""
    classes: dict[str, resource_v1.DeviceClass] = field(default_factory=dict)
    claims: dict[Key, resource_v1.ResourceClaim] = field(default_factory=dict)
    in_flight: dict[Key, Results] = field(default_factory=dict)
    """Allocations and reservations that are decided and not written yet."""
    _claims_by_node: dict[str, set[Key]] = field(default_factory=dict)

    def slice_changed(
        self, old: resource_v1.ResourceSlice | None, new: resource_v1.ResourceSlice | None
    ) -> None:
        """Follow a ResourceSlice."""
        if old is not None and old.spec.driver == DRIVER:
            self.devices.pop(old.spec.node_name, None)
        if new is not None and new.spec.driver == DRIVER:
            self.devices[new.spec.node_name] = new.spec.devices

    def class_changed(self, old: resource_v1.DeviceClass | None, new: resource_v1.DeviceClass | None) -> None:
        """Follow a DeviceClass."""
        if new is not None:
            self.classes[new.metadata.name] = new
        elif old is not None:
            self.classes.pop(old.metadata.name, None)

    def claim_changed(
        self, old: resource_v1.ResourceClaim | None, new: resource_v1.ResourceClaim | None
    ) -> None:
        """Follow a ResourceClaim."""
        if old is not None and (known := self.claims.pop(key_of(old), None)):
            for result in results_of(known):
                self._claims_by_node[result.pool].discard(key_of(old))
        if new is not None:
            self.claims[key_of(new)] = new
            for result in results_of(new):
                self._claims_by_node.setdefault(result.pool, set()).add(key_of(new))

    def taken(self, node: str, without: Collection[str] = ()) -> Iterator[str]:
        """Yield the names of a node's allocated devices, as it would be `without` the pods of these UIDs."""
        for key in self._claims_by_node.get(node, ()):
            users = self.claims[key].status.reserved_for
            if not users or any(each.uid not in without for each in users):
                yield from (result.device for result in results_of(self.claims[key]))
        yield from (
            result.device for results in self.in_flight.values() for result in results if result.pool == node
        )
