"""Match nodes to the instances of a cloud account.

A node outside the cloud, such as a Raspberry Pi, has no instance. It is never mistaken for a node whose
instance was deleted.
"""

import asyncio
import logging
import math
import time
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from edgekube.server.cloud.base import CloudError, CloudNode, InstanceMetadata
from edgekube.server.cloud.libcloud.account import Account

log = logging.getLogger(__name__)

CACHE_SECONDS = 20.0
"""The cache lifetime of the instance list, or of a failure to fetch it. Clouds rate-limit API calls."""
ZONES = ("availability", "zone", "availability_zone", "zones")
"""The keys under which drivers report the zone in a libcloud node's `extra`."""
REGIONS = ("region", "location")
"""The keys under which drivers report the region."""
TYPES = ("instance_type", "machineType", "properties.hardwareProfile.vmSize", "size_slug", "flavorId")
"""The keys under which drivers report the instance type."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Instance:
    """A cloud instance. `extra` holds the driver-specific fields."""

    id: str
    names: frozenset[str]
    addresses: frozenset[str]
    metadata: InstanceMetadata
    extra: Mapping[str, Any]


def instance_of(machine: Any, *, prefix: str, region: str) -> Instance:
    """Convert a libcloud node to an Instance.

    Args:
        machine: The libcloud node.
        prefix: The prefix of the provider ID.
        region: The region of the account, or "" to read it from the node.
    """
    extra = machine.extra
    public = tuple(dict.fromkeys(filter(None, machine.public_ips)))
    host = extra.get("private_dns") or ""
    return Instance(
        id=machine.id,
        extra=extra,
        addresses=frozenset((*public, *machine.private_ips)),
        names=frozenset(
            name.lower() for name in (machine.id, machine.name, host, host.partition(".")[0]) if name
        ),
        metadata=InstanceMetadata(
            provider_id=prefix + machine.id,
            zone=_first_value(extra, ZONES),
            region=region or _first_value(extra, REGIONS),
            type=_first_value(extra, TYPES),
            shut_down=machine.state in {"stopped", "suspended", "paused"},
            external_addresses=public,
        ),
    )


def _first_value(extra: Mapping[str, Any], paths: tuple[str, ...]) -> str:
    """Return the first value that is set in a cloud instance's driver-specific `extra` fields.

    `paths` lists the dotted paths to try. A list is reduced to its first item, a URL to its last segment, and
    an object to its `name`. The result is "" if no path has a value.
    """
    for path in paths:
        value: Any = extra
        for key in path.split("."):
            value = (value or {}).get(key)
        value = value[0] if value and isinstance(value, list) else getattr(value, "name", value)
        if value and isinstance(value, str):
            return value.rpartition("/")[2]
    return ""


class Inventory:
    """A cached list of the instances in a cloud account."""

    def __init__(self, account: Account) -> None:
        self._account = account
        self._prefix = f"libcloud://{account.driver_name}/{account.region}/"
        self._lock = asyncio.Lock()
        self._listed_at = -math.inf
        self._instances: dict[str, Instance] = {}
        self._failure = ""

    def was_found(self, node: CloudNode) -> bool:
        """Return whether a node's provider ID belongs to this cloud and region."""
        return node.provider_id.startswith(self._prefix)

    async def find(self, node: CloudNode) -> Instance | None:
        """Return the instance of a node, or None if it has none.

        A node is matched by its provider ID if it has one, and otherwise by its name and address.

        Raises:
            CloudError: The instances cannot be listed.
        """
        await self._refresh()
        if node.provider_id:
            return self._instances.get(node.provider_id)
        # The address alone is not enough. A LAN may use the same addresses as the cloud, and a node can
        # report any address.
        named = (each for each in self._instances.values() if node.name in each.names)
        return next((each for each in named if each.addresses.intersection(node.addresses)), None)

    async def _refresh(self) -> None:
        async with self._lock:
            if time.monotonic() - self._listed_at >= CACHE_SECONDS:
                try:
                    self._instances = await self._account.call(self._list)
                    self._failure = ""
                except CloudError as error:
                    if str(error) != self._failure:
                        log.warning("cannot list instances of the cloud account: %s", error)
                    self._failure = str(error)
                self._listed_at = time.monotonic()
        if self._failure:
            raise CloudError(self._failure)

    def _list(self, driver: Any) -> dict[str, Instance]:
        active = (machine for machine in driver.list_nodes() if machine.state != "terminated")
        found = (instance_of(machine, prefix=self._prefix, region=self._account.region) for machine in active)
        return {each.metadata.provider_id: each for each in found}
