"""
Allocation of cluster IPs and node ports to Services, released only after the Service is gone.

What is taken is known in memory, from the stored Services on; taking is one step without waiting, so
concurrent creates cannot get the same. IPAddress objects are written when nothing can refuse the
Service any more, and removed after it.
"""

import asyncio
import logging
import math
import time
from collections.abc import Awaitable, Callable, Collection, Iterable, Sequence
from datetime import timedelta
from functools import partial

from edgekube.api.errors import Cause, InternalError, Invalid
from edgekube.api.field_errors import FieldErrors
from edgekube.api.resource import Key
from edgekube.api.validation.networking.service import addressing
from edgekube.api.validation.networking.service_traffic import needs_health_port
from edgekube.apiserver.base.admission import Attributes
from edgekube.apiserver.ipallocator import ip_families
from edgekube.apiserver.ipallocator.allocator import AllocationMap, RangeAllocator, static_port_band
from edgekube.apiserver.ipallocator.cluster_ips import ClusterIpAllocator, family_of, number_of
from edgekube.apiserver.ipallocator.ip_addresses import AddressRegistry
from edgekube.apiserver.registry.errors import invalid
from edgekube.apiserver.registry.service_fields import (
    HEADLESS,
    addresses_of,
    canonical,
    needs_node_ports,
    ports_of,
)
from edgekube.lib.clock import utcnow
from edgekube.lib.json_types import JsonObject

log = logging.getLogger(__name__)

REPAIR_SECONDS = 180.0
LEAK_GRACE_SECONDS = 120.0
"""How long a write may take, and so what it was given be without a Service."""
WRITES = frozenset({"create", "update", "delete"})
SERVICES = frozenset({"services"})


class ServiceAddressAllocation:
    """Allocates cluster IPs and node ports before a Service is validated."""

    verbs = WRITES
    resources = SERVICES

    def __init__(
        self,
        ranges: ClusterIpAllocator,
        address_registry: AddressRegistry,
        node_ports: tuple[int, int] = (30000, 32767),
        reserved_ports: Collection[int] = (),
    ) -> None:
        self.ranges = ranges
        self.address_registry = address_registry
        self.allocated_ports = AllocationMap()
        self._reserved_ports = frozenset(reserved_ports)
        first, last = node_ports
        self.ports = RangeAllocator(
            first, last, allocations=self.allocated_ports, band=static_port_band(last - first + 1)
        )

    async def load(self, services: Iterable[JsonObject]) -> None:
        """Mark the addresses of stored Services as allocated, and repair their IPAddress objects."""
        services = tuple(services)
        self.forget()
        for service in services:
            for address in addresses_of(service):
                self.ranges.allocate(address)
            for port in ports_of(service):
                self.allocated_ports.allocate(port)
        # Nothing is under way yet.
        await self.address_registry.repair(services, utcnow(), timedelta())

    def forget(self) -> None:
        """Take nothing for allocated: another server allocates now."""
        self.ranges.retain((), math.inf)
        self.allocated_ports.retain((), math.inf)

    async def repair(self, services: Callable[[], Awaitable[Iterable[JsonObject]]]) -> None:
        """Release leaked addresses every few minutes, until cancelled."""
        while True:
            await asyncio.sleep(REPAIR_SECONDS)
            before = time.monotonic() - LEAK_GRACE_SECONDS
            found = tuple(await services())
            await self.address_registry.repair(found, utcnow(), timedelta(seconds=LEAK_GRACE_SECONDS))
            addresses = [address for service in found for address in addresses_of(service)]
            leaked = self.ranges.retain(addresses, before)
            ports = self.allocated_ports.retain(
                (port for service in found for port in ports_of(service)), before
            )
            if leaked or ports:
                shown = [*leaked, *map(str, ports)]
                log.warning("released leaked Service addresses and ports: %s", ", ".join(shown))

    async def admit(self, attributes: Attributes) -> None:
        """Set addresses and ports; those no longer used are released when the write is done."""
        if attributes.verb == "delete":
            gone = addresses_of(attributes.obj)
            ports = ports_of(attributes.obj)
            attributes.on_success.append(partial(self._give, attributes, gone, ports))
            return
        old = attributes.old or {"spec": {}}
        await self._address(attributes, old)
        self._node_ports(attributes, old)
        self._health_port(attributes, old)
        gone = sorted(set(addresses_of(old)) - set(addresses_of(attributes.obj)))
        ports = sorted(set(ports_of(old)) - set(ports_of(attributes.obj)))
        if gone or ports:
            attributes.on_success.append(partial(self._give, attributes, gone, ports))

    async def _address(self, attributes: Attributes, old: JsonObject) -> None:
        spec = attributes.obj["spec"]
        if spec.get("type", "ClusterIP") == "ExternalName":
            return
        self._settle(attributes, old["spec"] if attributes.old is not None else None)
        asked = list(spec.get("clusterIPs") or ())
        if asked[:1] == [HEADLESS]:
            return
        if old["spec"].get("clusterIP") and asked[:1] != [old["spec"]["clusterIP"]]:
            # It stays; a different one is refused by the validation that follows.
            return
        had = addresses_of(old)
        for index, family in enumerate(spec["ipFamilies"]):
            if family not in self.ranges.names:
                # Nor is it one that the validation which follows lets pass.
                break
            if index >= len(asked):
                asked.append(await self._allocate(attributes, family))
            elif canonical(asked[index]) not in had:
                self._take(attributes, asked[index], index)
        if asked:
            spec["clusterIP"] = asked[0]
            spec["clusterIPs"] = asked

    def _settle(self, attributes: Attributes, before: JsonObject | None) -> None:
        """Find out which families it has; raises Invalid before any address is drawn."""
        spec = attributes.obj["spec"]
        ip_families.default_cluster_ips(spec, before)
        problems = FieldErrors()
        addressing(spec, problems)
        if problems.causes:
            raise invalid("Service", "", attributes.obj["metadata"].get("name", ""), problems.causes)
        if wrong := ip_families.default_ip_families(spec, self.ranges.names):
            raise _invalid(attributes, wrong.field, wrong.message)

    async def _allocate(self, attributes: Attributes, family: str) -> str:
        ranges = self.ranges.of(family)
        while (number := ranges.allocate_next()) is not None:
            address = ranges.address(number)
            if not await self.address_registry.has(address):
                attributes.on_failure.append(partial(self.ranges.release, address))
                return address
            # Somebody else's IPAddress: it stays taken until the next repair finds it free.
        raise InternalError("Internal error occurred: failed to allocate a serviceIP: range is full")

    def _take(self, attributes: Attributes, asked: str, index: int) -> None:
        failed = f'Invalid value: ["{asked}"]: failed to allocate IP {asked}: '
        try:
            number = number_of(asked)
        except ValueError:
            message = (
                f'Invalid value: "{asked}": must be a valid IP address, (e.g. 10.9.8.7 or 2001:db8::ffff)'
            )
            raise _invalid(attributes, f"spec.clusterIPs[{index}]", message) from None
        try:
            ranges = self.ranges.of(family_of(asked))
        except KeyError:
            message = f'Invalid value: "{family_of(asked)}": not configured on this cluster'
            raise _invalid(attributes, f"spec.ipFamilies[{index}]", message) from None
        if number not in ranges:
            why = f"the provided IP ({asked}) is not in the valid range. The range of valid IPs is {ranges}"
            raise _invalid(attributes, "spec.clusterIPs", failed + why)
        if not ranges.allocations.allocate(number):
            raise _invalid(attributes, "spec.clusterIPs", failed + "provided IP is already allocated")
        attributes.on_failure.append(partial(self.ranges.release, asked))

    def _node_ports(self, attributes: Attributes, old: JsonObject) -> None:
        spec = attributes.obj["spec"]
        before = old["spec"]
        if spec.get("type") not in {"NodePort", "LoadBalancer"}:
            return
        every = needs_node_ports(spec)
        had = set(ports_of(old))
        mine = set[int]()
        kept = {(p.get("protocol"), p.get("port")): p.get("nodePort") for p in before.get("ports") or ()}
        for index, port in enumerate(spec.get("ports") or ()):
            number = port.get("nodePort")
            if not number and not every:
                continue
            number = number or kept.get((port.get("protocol"), port.get("port")))
            # One port of a Service may serve TCP and UDP alike.
            if number not in had and number not in mine:
                number = self._port(attributes, f"spec.ports[{index}].nodePort", number)
            mine.add(number)
            port["nodePort"] = number

    def _health_port(self, attributes: Attributes, old: JsonObject) -> None:
        spec = attributes.obj["spec"]
        before = old["spec"]
        if not needs_health_port(spec) or (needs_health_port(before) and before.get("healthCheckNodePort")):
            return
        asked = spec.get("healthCheckNodePort")
        spec["healthCheckNodePort"] = self._port(attributes, "spec.healthCheckNodePort", asked)

    def _port(self, attributes: Attributes, field: str, asked: int | None) -> int:
        if not asked:
            # One that is reserved stays allocated until the next repair.
            while (number := self.ports.allocate_next()) in self._reserved_ports:
                pass
            if number is None:
                raise InternalError("Internal error occurred: failed to allocate a nodePort: range is full")
        else:
            number = asked
            if number not in self.ports:
                why = f"provided port is not in the valid range. The range of valid ports is {self.ports.first}-{self.ports.last}"
                raise _invalid(attributes, field, f"Invalid value: {number}: {why}")
            if number in self._reserved_ports:
                why = "provided port is needed by the API server or the broker"
                raise _invalid(attributes, field, f"Invalid value: {number}: {why}")
            if not self.allocated_ports.allocate(number):
                raise _invalid(
                    attributes, field, f"Invalid value: {number}: provided port is already allocated"
                )
        attributes.on_failure.append(partial(self.allocated_ports.release, number))
        return number

    async def _give(self, attributes: Attributes, addresses: Sequence[str], ports: Sequence[int]) -> None:
        for address in addresses:
            await self.address_registry.release(address, owner(attributes))
            self.ranges.release(address)
        for port in ports:
            self.allocated_ports.release(port)


class ServiceAddressRegistration:
    """Writes the IPAddress object of a Service that passed admission."""

    verbs = frozenset({"create", "update"})
    resources = SERVICES

    def __init__(self, address_registry: AddressRegistry) -> None:
        self.address_registry = address_registry

    async def validate(self, attributes: Attributes) -> None:
        """Create the IPAddress objects; raises Invalid when another Service has one of them."""
        if attributes.dry_run:
            return
        before = addresses_of(attributes.old) if attributes.old else ()
        for address in addresses_of(attributes.obj):
            if address in before:
                continue
            if not await self.address_registry.claim(address, owner(attributes), utcnow()):
                message = f'Invalid value: ["{address}"]: failed to allocate IP {address}: provided IP is already allocated'
                raise _invalid(attributes, "spec.clusterIPs", message)
            attributes.on_failure.append(partial(self.address_registry.release, address, owner(attributes)))


def owner(attributes: Attributes) -> Key:
    """Return the Service written."""
    return Key(attributes.target.namespace, attributes.obj["metadata"].get("name", ""))


def _invalid(attributes: Attributes, field: str, message: str) -> Invalid:
    name = attributes.obj["metadata"].get("name", "")
    return Invalid(
        f'Service "{name}" is invalid: {field}: {message}',
        kind="Service",
        name=name,
        causes=[Cause("FieldValueInvalid", message, field)],
    )
