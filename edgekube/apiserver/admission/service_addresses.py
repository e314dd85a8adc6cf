"""Allocates cluster IPs and node ports to Services, and releases them after deletion.

The allocations are held in memory and are loaded from the stored Services. Allocating a value never awaits,
so concurrent requests cannot get the same value. IPAddress objects are created after the Service has passed
admission, and are deleted after the Service.
"""

import asyncio
import logging
import math
import time
from collections.abc import Awaitable, Callable, Collection, Iterable, Sequence
from datetime import timedelta
from functools import partial

from edgekube.api.errors import Cause, InternalError, Invalid, StatusError
from edgekube.api.field_errors import FieldErrors
from edgekube.api.helpers.annotations import CONFINED_ANNOTATION
from edgekube.api.kinds import core_v1 as core
from edgekube.api.resource import Key
from edgekube.api.validation.networking.service import addressing
from edgekube.api.validation.networking.service_traffic import needs_health_port
from edgekube.apiserver.base.admission import Attributes, ObjectReader
from edgekube.apiserver.ipallocator import ip_families
from edgekube.apiserver.ipallocator.allocator import AllocationMap, RangeAllocator, static_port_band
from edgekube.apiserver.ipallocator.cluster_ips import ClusterIpAllocator, family_of, number_of
from edgekube.apiserver.ipallocator.ip_addresses import AddressRegistry
from edgekube.apiserver.registry.errors import invalid
from edgekube.apiserver.registry.service_fields import (
    HEADLESS,
    addresses_of,
    needs_node_ports,
    ports_of,
)
from edgekube.apiserver.store.base import StoreUnavailable
from edgekube.lib.clock import utcnow
from edgekube.lib.json_types import JsonObject
from edgekube.lib.net.hosts import canonical_ip

log = logging.getLogger(__name__)

REPAIR_SECONDS = 180.0
"""The interval between two searches for leaked addresses and ports."""
LEAK_GRACE_SECONDS = 120.0
"""The time that an allocation may exist without a Service, because the write may still be in progress."""
WRITES = frozenset({"create", "update", "delete"})
SERVICES = frozenset({"services"})


class ServiceAddressAllocation:
    """Allocates cluster IPs and node ports before a Service is validated."""

    verbs = WRITES
    resources = SERVICES

    def __init__(
        self,
        cluster_ips: ClusterIpAllocator,
        address_registry: AddressRegistry,
        node_ports: tuple[int, int] = (30000, 32767),
        reserved_ports: Collection[int] = (),
        *,
        objects: ObjectReader,
    ) -> None:
        """Create the plugin.

        Args:
            cluster_ips: The allocator for cluster IPs.
            address_registry: Manages the IPAddress objects.
            node_ports: The first and last port of the node port range.
            reserved_ports: Ports that are never allocated, because the servers or the nodes use them.
        """
        self._objects = objects
        self.ranges = cluster_ips
        self.address_registry = address_registry
        self.allocated_ports = AllocationMap()
        self._reserved_ports = frozenset(reserved_ports)
        first, last = node_ports
        self.ports = RangeAllocator(
            first, last, allocations=self.allocated_ports, band=static_port_band(last - first + 1)
        )

    async def load(self, services: Iterable[JsonObject]) -> None:
        """Mark the cluster IPs of stored Services as allocated, and repair their IPAddress objects."""
        services = tuple(services)
        self.forget()
        for service in services:
            for address in addresses_of(service):
                self.ranges.allocate(address)
            for port in ports_of(service):
                self.allocated_ports.allocate(port)
        # No write is in progress yet, so the repair needs no grace period.
        await self.address_registry.repair(services, utcnow(), timedelta())

    def forget(self) -> None:
        """Drop the in-memory record of allocated cluster IPs and node ports.

        This is needed, for example, when another API server takes over their allocation.
        """
        self.ranges.retain((), math.inf)
        self.allocated_ports.retain((), math.inf)

    async def repair(self, services: Callable[[], Awaitable[Iterable[JsonObject]]]) -> None:
        """Periodically release cluster IPs and node ports that no Service uses, until cancelled."""
        while True:
            await asyncio.sleep(REPAIR_SECONDS)
            cutoff = time.monotonic() - LEAK_GRACE_SECONDS
            try:
                current = tuple(await services())
                await self.address_registry.repair(current, utcnow(), timedelta(seconds=LEAK_GRACE_SECONDS))
            except (StatusError, StoreUnavailable) as error:
                log.warning("cannot check for unused cluster IPs and node ports: %s", error)
                continue
            addresses = [address for service in current for address in addresses_of(service)]
            leaked = self.ranges.retain(addresses, cutoff)
            ports = self.allocated_ports.retain(
                (port for service in current for port in ports_of(service)), cutoff
            )
            if leaked or ports:
                shown = [*leaked, *map(str, ports)]
                log.warning(
                    "released cluster IPs and node ports that no Service was using: %s", ", ".join(shown)
                )

    async def admit(self, attributes: Attributes) -> None:
        """Allocate the Service's cluster IPs and node ports.

        Addresses and ports that the Service no longer uses are released after the write succeeds.
        """
        if attributes.verb == "delete":
            unused_addresses = addresses_of(attributes.obj)
            ports = ports_of(attributes.obj)
            attributes.on_success.append(
                partial(self._release, service_key(attributes), unused_addresses, ports)
            )
            return
        old = attributes.old or {"spec": {}}
        await self._assign_cluster_ips(attributes, old)
        avoided = await self._avoided_ports(attributes, old)
        self._assign_node_ports(attributes, old, avoided=avoided)
        self._assign_health_port(attributes, old, avoided=avoided)
        unused_addresses = sorted(set(addresses_of(old)) - set(addresses_of(attributes.obj)))
        ports = sorted(set(ports_of(old)) - set(ports_of(attributes.obj)))
        if unused_addresses or ports:
            attributes.on_success.append(
                partial(self._release, service_key(attributes), unused_addresses, ports)
            )

    async def _assign_cluster_ips(self, attributes: Attributes, old: JsonObject) -> None:
        spec = attributes.obj["spec"]
        if spec.get("type", "ClusterIP") == "ExternalName":
            return
        self._default_families(attributes, old["spec"] if attributes.old is not None else None)
        requested = list(spec.get("clusterIPs") or ())
        if requested[:1] == [HEADLESS]:
            return
        if old["spec"].get("clusterIP") and requested[:1] != [old["spec"]["clusterIP"]]:
            # The cluster IP is immutable. Validation rejects the change later.
            return
        previous = addresses_of(old)
        for index, family in enumerate(spec["ipFamilies"]):
            if family not in self.ranges.names:
                # Validation rejects an unknown IP family later.
                break
            if index >= len(requested):
                requested.append(await self._allocate(attributes, family))
            elif canonical_ip(requested[index]) not in previous:
                self._allocate_requested(attributes, requested[index], index)
        if requested:
            spec["clusterIP"] = requested[0]
            spec["clusterIPs"] = requested

    def _default_families(self, attributes: Attributes, old_spec: JsonObject | None) -> None:
        """Set the defaults for the Service's IP families.

        If the IP settings are invalid, this raises Invalid, so that no address is allocated for the Service.
        """
        spec = attributes.obj["spec"]
        ip_families.default_cluster_ips(spec, old_spec)
        problems = FieldErrors()
        addressing(spec, problems)
        if problems.causes:
            raise invalid("Service", "", attributes.obj["metadata"].get("name", ""), problems.causes)
        if problem := ip_families.default_ip_families(spec, self.ranges.names):
            raise _invalid(attributes, problem.field, problem.message)

    async def _allocate(self, attributes: Attributes, family: str) -> str:
        ranges = self.ranges.of(family)
        while (number := ranges.allocate_next()) is not None:
            address = ranges.address(number)
            if not await self.address_registry.has(address):
                attributes.on_failure.append(partial(self.ranges.release, address))
                return address
            # An IPAddress object already claims this address. It stays allocated until a repair finds it
            # free.
        raise InternalError("Internal error occurred: failed to allocate a serviceIP: range is full")

    def _allocate_requested(self, attributes: Attributes, requested: str, index: int) -> None:
        """Allocate the specific address that the user requested in `spec.clusterIPs[index]`."""
        prefix = f'Invalid value: ["{requested}"]: failed to allocate IP {requested}: '
        try:
            number = number_of(requested)
        except ValueError:
            message = (
                f'Invalid value: "{requested}": must be a valid IP address, (e.g. 10.9.8.7 or 2001:db8::ffff)'
            )
            raise _invalid(attributes, f"spec.clusterIPs[{index}]", message) from None
        try:
            ranges = self.ranges.of(family_of(requested))
        except KeyError:
            message = f'Invalid value: "{family_of(requested)}": not configured on this cluster'
            raise _invalid(attributes, f"spec.ipFamilies[{index}]", message) from None
        if number not in ranges:
            reason = (
                f"the provided IP ({requested}) is not in the valid range. The range of valid IPs is {ranges}"
            )
            raise _invalid(attributes, "spec.clusterIPs", prefix + reason)
        if not ranges.allocations.allocate(number):
            raise _invalid(attributes, "spec.clusterIPs", prefix + "provided IP is already allocated")
        attributes.on_failure.append(partial(self.ranges.release, requested))

    async def _avoided_ports(self, attributes: Attributes, old: JsonObject) -> set[int]:
        """Return the node ports with which a confined Service would displace another namespace's Service."""
        obj = attributes.obj
        if obj["spec"] == old["spec"] or CONFINED_ANNOTATION not in (
            obj["metadata"].get("annotations") or ()
        ):
            return set()
        return {
            port["port"]
            async for other in self._objects.iterate(core.SERVICES, "")
            if other["metadata"]["namespace"] != attributes.target.namespace
            and (other["spec"].get("type") == "LoadBalancer" or other["spec"].get("externalIPs"))
            for port in other["spec"].get("ports") or ()
        }

    def _assign_node_ports(self, attributes: Attributes, old: JsonObject, *, avoided: set[int]) -> None:
        spec = attributes.obj["spec"]
        old_spec = old["spec"]
        if spec.get("type") not in {"NodePort", "LoadBalancer"}:
            return
        allocate_all = needs_node_ports(spec)
        previous = set(ports_of(old))
        assigned = set[int]()
        old_node_ports = {
            (p.get("protocol"), p.get("port")): p.get("nodePort") for p in old_spec.get("ports") or ()
        }
        for index, port in enumerate(spec.get("ports") or ()):
            number = port.get("nodePort")
            if not number and not allocate_all:
                continue
            number = number or old_node_ports.get((port.get("protocol"), port.get("port")))
            # A Service may use the same node port for TCP and UDP.
            if number not in previous and number not in assigned:
                number = self._allocate_port(
                    attributes, f"spec.ports[{index}].nodePort", number, avoided=avoided
                )
            assigned.add(number)
            port["nodePort"] = number

    def _assign_health_port(self, attributes: Attributes, old: JsonObject, *, avoided: set[int]) -> None:
        spec = attributes.obj["spec"]
        old_spec = old["spec"]
        if not needs_health_port(spec) or (
            needs_health_port(old_spec) and old_spec.get("healthCheckNodePort")
        ):
            return
        requested = spec.get("healthCheckNodePort")
        spec["healthCheckNodePort"] = self._allocate_port(
            attributes, "spec.healthCheckNodePort", requested, avoided=avoided
        )

    def _allocate_port(
        self, attributes: Attributes, field: str, requested: int | None, *, avoided: set[int]
    ) -> int:
        """Allocate the requested node port, or any free one if `requested` is None or 0."""
        if not requested:
            number = self.ports.allocate_next(avoided | self._reserved_ports)
            if number is None:
                raise InternalError("Internal error occurred: failed to allocate a nodePort: range is full")
        else:
            number = requested
            if number not in self.ports:
                reason = (
                    "provided port is not in the valid range. The range of valid ports is "
                    f"{self.ports.first}-{self.ports.last}"
                )
                raise _invalid(attributes, field, f"Invalid value: {number}: {reason}")
            if number in self._reserved_ports:
                reason = (
                    "provided port is needed by the servers or the nodes themselves. Choose another node port"
                )
                raise _invalid(attributes, field, f"Invalid value: {number}: {reason}")
            if number in avoided or not self.allocated_ports.allocate(number):
                raise _invalid(
                    attributes, field, f"Invalid value: {number}: provided port is already allocated"
                )
        attributes.on_failure.append(partial(self.allocated_ports.release, number))
        return number

    async def _release(self, service: Key, addresses: Sequence[str], ports: Sequence[int]) -> None:
        for address in addresses:
            await self.address_registry.release(address, service)
            self.ranges.release(address)
        for port in ports:
            self.allocated_ports.release(port)


class ServiceAddressRegistration:
    """Creates the IPAddress objects of a Service that has passed admission."""

    verbs = frozenset({"create", "update"})
    resources = SERVICES

    def __init__(self, address_registry: AddressRegistry) -> None:
        self.address_registry = address_registry

    async def validate(self, attributes: Attributes) -> None:
        """Create an IPAddress object for each new cluster IP of the Service.

        Raises:
            Invalid: One of the addresses is already allocated.
        """
        if attributes.dry_run:
            return
        before = addresses_of(attributes.old) if attributes.old else ()
        for address in addresses_of(attributes.obj):
            if address in before or await self.address_registry.is_kept_for(address, service_key(attributes)):
                continue
            if not await self.address_registry.claim(address, service_key(attributes), utcnow()):
                message = (
                    f'Invalid value: ["{address}"]: failed to allocate IP {address}: provided IP is '
                    "already allocated"
                )
                raise _invalid(attributes, "spec.clusterIPs", message)
            attributes.on_failure.append(
                partial(self.address_registry.release, address, service_key(attributes))
            )


def service_key(attributes: Attributes) -> Key:
    """Return the key of the Service that is being written."""
    return Key(attributes.target.namespace, attributes.obj["metadata"].get("name", ""))


def _invalid(attributes: Attributes, field: str, message: str) -> Invalid:
    name = attributes.obj["metadata"].get("name", "")
    return Invalid(
        f'Service "{name}" is invalid: {field}: {message}',
        kind="Service",
        name=name,
        causes=[Cause("FieldValueInvalid", message, field)],
    )
