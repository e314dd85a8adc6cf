"""Cache the devices, pools, DeviceClasses and allocations of Dynamic Resource Allocation."""

from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

from edgekube.api.helpers.device_taints import Results, device_id, results_of
from edgekube.api.resource import Key, key_of
from edgekube.api.types import resource_v1
from edgekube.server.scheduler.devices.allocator import Allocations
from edgekube.server.scheduler.devices.capacity import DeviceShare
from edgekube.server.scheduler.devices.pools import PoolDevice, pool_devices

PoolID = tuple[str, str]
"""The driver name and the pool name."""


@dataclass(slots=True)
class DeviceState:
    """The scheduler's cache of resource.k8s.io objects, updated from watch events."""

    classes: dict[str, resource_v1.DeviceClass] = field(default_factory=dict)
    claims: dict[Key, resource_v1.ResourceClaim] = field(default_factory=dict)
    in_flight: dict[Key, Results] = field(default_factory=dict)
    """The allocations and reservations that have been decided but not yet written to the API."""
    _rules: dict[str, resource_v1.DeviceTaintRule] = field(default_factory=dict)
    _slices: dict[PoolID, dict[str, resource_v1.ResourceSliceSpec]] = field(default_factory=dict)
    _pools_by_node: dict[str, dict[str, PoolID]] = field(default_factory=dict)
    """The pool of each ResourceSlice, keyed by its nodeName (which may be "") and then by its name."""
    _devices: dict[PoolID, tuple[PoolDevice, ...]] = field(default_factory=dict)
    """The devices of each pool, computed on first use."""
    _claims_by_pool: dict[PoolID, dict[Key, resource_v1.ResourceClaim]] = field(default_factory=dict)

    def slice_changed(
        self, old: resource_v1.ResourceSlice | None, new: resource_v1.ResourceSlice | None
    ) -> None:
        """Update the cache after a ResourceSlice was added, changed or deleted."""
        if old is not None:
            pool = (old.spec.driver, old.spec.pool.name)
            _discard(self._slices, pool, name=old.metadata.name)
            _discard(self._pools_by_node, old.spec.node_name, name=old.metadata.name)
            self._devices.pop(pool, None)
        if new is not None:
            pool = (new.spec.driver, new.spec.pool.name)
            self._slices.setdefault(pool, {})[new.metadata.name] = new.spec
            self._pools_by_node.setdefault(new.spec.node_name, {})[new.metadata.name] = pool
            self._devices.pop(pool, None)

    def rule_changed(
        self, old: resource_v1.DeviceTaintRule | None, new: resource_v1.DeviceTaintRule | None
    ) -> None:
        """Update the cache after a DeviceTaintRule was added, changed or deleted."""
        self._devices.clear()
        if new is not None:
            self._rules[new.metadata.name] = new
        elif old is not None:
            self._rules.pop(old.metadata.name, None)

    def class_changed(self, old: resource_v1.DeviceClass | None, new: resource_v1.DeviceClass | None) -> None:
        """Update the cache after a DeviceClass was added, changed or deleted."""
        if new is not None:
            self.classes[new.metadata.name] = new
        elif old is not None:
            self.classes.pop(old.metadata.name, None)

    def claim_changed(
        self, old: resource_v1.ResourceClaim | None, new: resource_v1.ResourceClaim | None
    ) -> None:
        """Update the cache after a ResourceClaim was added, changed or deleted."""
        if old is not None and (known := self.claims.pop(key_of(old), None)):
            for result in results_of(known):
                _discard(self._claims_by_pool, (result.driver, result.pool), name=key_of(old))
        if new is not None:
            self.claims[key_of(new)] = new
            for result in results_of(new):
                self._claims_by_pool.setdefault((result.driver, result.pool), {})[key_of(new)] = new

    def with_allocated(self, claims: Sequence[resource_v1.ResourceClaim]) -> "DeviceState":
        """Return a copy of this cache in which some known ResourceClaims have been allocated."""
        by_pool = {pool: dict(known) for pool, known in self._claims_by_pool.items()}
        state = replace(self, claims=dict(self.claims), _claims_by_pool=by_pool)
        for claim in claims:
            state.claim_changed(claim, claim)
        return state

    def of_node(
        self, node: str, labels: Mapping[str, str], *, without: Collection[str] = ()
    ) -> tuple[Sequence[PoolDevice], Allocations]:
        """Return the devices that a node can use, and the existing allocations in their pools.

        Args:
            node: The name of the node.
            labels: The node's labels.
            without: The UIDs of pods to treat as deleted, for a preemption dry run.
        """
        pools = sorted(
            {pool for node_name in (node, "") for pool in self._pools_by_node.get(node_name, {}).values()}
        )
        devices = [each for pool in pools for each in self._pool(pool) if each.is_reached_from(node, labels)]
        # Prefer devices without binding conditions, because they are ready immediately.
        devices.sort(key=lambda each: bool(each.spec.binding_conditions))
        return devices, {pool: tuple(self._taken(pool, without)) for pool in pools}

    def _pool(self, pool: PoolID) -> tuple[PoolDevice, ...]:
        if pool not in self._devices:
            slices = [spec for _, spec in sorted(self._slices[pool].items())]
            self._devices[pool] = tuple(pool_devices(slices, self._rules.values()))
        return self._devices[pool]

    def _taken(self, pool: PoolID, without: Collection[str]) -> Iterator[DeviceShare]:
        allocated = {
            key: results_of(claim)
            for key, claim in self._claims_by_pool.get(pool, {}).items()
            if not claim.status.reserved_for
            or any(each.uid not in without for each in claim.status.reserved_for)
        }
        for results in (allocated | self.in_flight).values():
            for each in results:
                if (each.driver, each.pool) == pool and not each.admin_access:
                    yield DeviceShare(device_id(each), each.consumed_capacity if each.share_id else None)


def _discard(index: dict[Any, dict[Any, Any]], group: object, *, name: object) -> None:
    index.get(group, {}).pop(name, None)
    if not index.get(group):
        index.pop(group, None)
