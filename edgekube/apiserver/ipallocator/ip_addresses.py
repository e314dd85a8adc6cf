"""Manages IPAddress objects, which record the Service that owns each cluster IP (KEP-1880).

An IPAddress is created before its Service and deleted after the Service. A crash between the two writes
leaves a stale IPAddress. The function `plan` finds such objects so that they can be deleted.

If another controller has created an IPAddress, that address is not allocated to a Service.
"""

import logging
import uuid
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime, timedelta

from edgekube.api.errors import Quarantined
from edgekube.api.kinds.core_v1 import SERVICES
from edgekube.api.kinds.networking_v1 import IP_ADDRESSES
from edgekube.api.resource import Durability, Key
from edgekube.apiserver.base.codec import encode
from edgekube.apiserver.registry.service_fields import addresses_of
from edgekube.apiserver.registry.storage import ObjectStorage
from edgekube.apiserver.store.base import KeyExists, RevisionMismatch, StoreUnavailable
from edgekube.lib.clock import format_time, parse_datetime
from edgekube.lib.json_types import JsonObject

log = logging.getLogger(__name__)

FAMILY_LABEL = "ipaddress.kubernetes.io/ip-family"
MANAGED_BY_LABEL = "ipaddress.kubernetes.io/managed-by"
MANAGER = "ipallocator.k8s.io"


def new_ip_address(address: str, owner: Key, now: datetime) -> JsonObject:
    """Build the IPAddress object that assigns an address to a Service.

    Args:
        address: The IP address, which becomes the object's name.
        owner: The namespace and name of the Service.
        now: The creation time.
    """
    family = "IPv6" if ":" in address else "IPv4"
    return {
        "kind": "IPAddress",
        "apiVersion": "networking.k8s.io/v1",
        "metadata": {
            "name": address,
            "uid": str(uuid.uuid4()),
            "creationTimestamp": format_time(now),
            "labels": {FAMILY_LABEL: family, MANAGED_BY_LABEL: MANAGER},
        },
        "spec": {
            "parentRef": {
                "group": "",
                "resource": "services",
                "namespace": owner.namespace,
                "name": owner.name,
            },
        },
    }


def owner_of(address: JsonObject) -> Key | None:
    """Return the key of the Service that owns an IPAddress, or None if another controller does."""
    if (address["metadata"].get("labels") or {}).get(MANAGED_BY_LABEL) != MANAGER:
        return None
    parent = address["spec"]["parentRef"]
    return Key(parent.get("namespace", ""), parent["name"])


@dataclass(frozen=True, slots=True)
class RepairPlan:
    """The addresses that lack an IPAddress object, and the IPAddress objects that lack a Service."""

    missing: Mapping[str, Key]
    stale: Sequence[str]


def plan(services: Iterable[JsonObject], addresses: Iterable[JsonObject], before: datetime) -> RepairPlan:
    """Compare Services with IPAddress objects, and return the required repairs.

    Args:
        services: All Services.
        addresses: All IPAddress objects.
        before: Only objects created before this time can be stale. Newer ones may belong to a write in
            progress.
    """
    desired = {
        address: Key(service["metadata"]["namespace"], service["metadata"]["name"])
        for service in services
        for address in addresses_of(service)
    }
    missing = dict(desired)
    stale = []
    for ip_address in addresses:
        meta = ip_address["metadata"]
        owner = owner_of(ip_address)
        if owner is None or desired.get(meta["name"]) == owner:
            missing.pop(meta["name"], None)
        elif parse_datetime(meta["creationTimestamp"]) < before:
            stale.append(meta["name"])
        else:
            missing.pop(meta["name"], None)
    return RepairPlan(missing, stale)


class AddressRegistry:
    """Reads and writes IPAddress objects."""

    def __init__(self, storage: ObjectStorage) -> None:
        self._storage = storage

    async def all(self) -> Iterable[JsonObject]:
        """Return all IPAddress objects."""
        return await self._storage.all(IP_ADDRESSES)

    async def has(self, address: str) -> bool:
        """Return whether an IPAddress object exists for an address."""
        try:
            return await self._storage.read(IP_ADDRESSES, Key("", address)) is not None
        except Quarantined:
            return True

    async def is_kept_for(self, address: str, owner: Key) -> bool:
        """Return whether a Service is quarantined and still has the IPAddress object for an address."""
        if not await self._storage.quarantined_revision(SERVICES, owner):
            return False
        stored = await self._storage.find(IP_ADDRESSES, Key("", address))
        return stored is not None and owner_of(stored) == owner

    async def claim(self, address: str, owner: Key, now: datetime) -> bool:
        """Create the IPAddress object for a Service's address.

        Args:
            address: The IP address.
            owner: The namespace and name of the Service.
            now: The creation time.

        Returns:
            True if the object was created, or False if it already exists.
        """
        value = encode(new_ip_address(address, owner, now))
        key = Key("", address)
        try:
            # Soft durability is enough, because objects lost in a power cut are recreated from the Services.
            await self._storage.write(IP_ADDRESSES, key, value, expected=0, durability=Durability.SOFT)
        except KeyExists:
            return False
        return True

    async def release(self, address: str, owner: Key) -> None:
        """Delete the IPAddress object for an address, if the given Service still owns it."""
        key = Key("", address)
        try:
            stored = await self._storage.read(IP_ADDRESSES, key)
            if stored is not None and owner_of(stored.tree()) == owner:
                await self._storage.remove(IP_ADDRESSES, key, expected=stored.revision)
        except RevisionMismatch:
            log.info(
                "IPAddress %s was not deleted because it changed while its Service was being deleted", address
            )
        except (StoreUnavailable, Quarantined) as error:
            log.warning(
                "cannot delete IPAddress %s: %s. A periodic cleanup will delete it later", address, error
            )

    async def repair(self, services: Sequence[JsonObject], now: datetime, grace: timedelta) -> None:
        """Create missing IPAddress objects and delete stale ones.

        Args:
            services: All Services.
            now: The current time.
            grace: The minimum age of an IPAddress object before it can be deleted as stale.
        """
        addresses = tuple(await self.all())
        owners = {address["metadata"]["name"]: owner_of(address) for address in addresses}
        repairs = plan(services, addresses, now - grace)
        for address in repairs.stale:
            if (owner := owners[address]) is not None and not await self.is_kept_for(address, owner):
                await self.release(address, owner)
        for address, service in repairs.missing.items():
            await self.claim(address, service, now)
