"""
IPAddress objects: which Service has which address (KEP-1880).

One is written before its Service, and removed after it. A crash in between leaves one too many,
which `plan` finds; one that somebody else wrote keeps its address from being given to a Service.
"""

import logging
import uuid
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime, timedelta

from edgekube.api.kinds.networking_v1 import IP_ADDRESSES
from edgekube.api.resource import Durability, Key
from edgekube.apiserver.base.codec import encode
from edgekube.apiserver.registry.service_fields import addresses_of
from edgekube.apiserver.registry.storage import ObjectStorage
from edgekube.lib.clock import format_time, parse_datetime
from edgekube.lib.json_types import JsonObject
from edgekube.store.base import KeyExists, RevisionMismatch, StoreUnavailable

log = logging.getLogger(__name__)

FAMILY_LABEL = "ipaddress.kubernetes.io/ip-family"
MANAGED_BY_LABEL = "ipaddress.kubernetes.io/managed-by"
MANAGER = "ipallocator.k8s.io"


def new_ip_address(address: str, owner: Key, now: datetime) -> JsonObject:
    """Return the IPAddress of a Service."""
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
    """Return the Service of an IPAddress; None when another controller manages it."""
    if (address["metadata"].get("labels") or {}).get(MANAGED_BY_LABEL) != MANAGER:
        return None
    parent = address["spec"]["parentRef"]
    return Key(parent.get("namespace", ""), parent["name"])


@dataclass(frozen=True, slots=True)
class RepairPlan:
    """Addresses without an IPAddress object, and objects without a Service."""

    missing: Mapping[str, Key]
    stale: Sequence[str]


def plan(services: Iterable[JsonObject], addresses: Iterable[JsonObject], before: datetime) -> RepairPlan:
    """Compare; objects made since `before` may be those of writes under way."""
    wanted = {
        address: Key(service["metadata"]["namespace"], service["metadata"]["name"])
        for service in services
        for address in addresses_of(service)
    }
    missing = dict(wanted)
    stale = []
    for found in addresses:
        meta = found["metadata"]
        owner = owner_of(found)
        if owner is None or wanted.get(meta["name"]) == owner:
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
        """Return every IPAddress."""
        return await self._storage.all(IP_ADDRESSES)

    async def has(self, address: str) -> bool:
        """Whether an IPAddress object exists for this address."""
        return await self._storage.read(IP_ADDRESSES, Key("", address)) is not None

    async def claim(self, address: str, owner: Key, now: datetime) -> bool:
        """Create the IPAddress of a Service; False when it exists."""
        value = encode(new_ip_address(address, owner, now))
        key = Key("", address)
        try:
            # What a power cut takes is made again from the Services.
            await self._storage.write(IP_ADDRESSES, key, value, expected=0, durability=Durability.SOFT)
        except KeyExists:
            return False
        return True

    async def release(self, address: str, owner: Key) -> None:
        """Delete the IPAddress that a Service no longer has."""
        key = Key("", address)
        try:
            stored = await self._storage.read(IP_ADDRESSES, key)
            if stored is not None and owner_of(stored.tree()) == owner:
                await self._storage.remove(IP_ADDRESSES, key, expected=stored.revision)
        except RevisionMismatch:
            log.info("IPAddress %s changed while its Service was deleted", address)
        except StoreUnavailable as error:
            log.warning("IPAddress %s: %s; deleting it later", address, error)

    async def repair(self, services: Sequence[JsonObject], now: datetime, grace: timedelta) -> None:
        """Make IPAddress objects agree with the Services."""
        addresses = tuple(await self.all())
        owners = {address["metadata"]["name"]: owner_of(address) for address in addresses}
        found = plan(services, addresses, now - grace)
        for address in found.stale:
            if (owner := owners[address]) is not None:
                await self.release(address, owner)
        for address, service in found.missing.items():
            await self.claim(address, service, now)
