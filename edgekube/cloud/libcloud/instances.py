"""Which nodes are machines of the cloud. Boards are not, and are never taken for machines that are gone."""

import asyncio
import logging
import math
import time
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from edgekube.cloud.base import CloudError, CloudNode, InstanceMetadata
from edgekube.cloud.libcloud.account import Account

log = logging.getLogger(__name__)

LIST_SECONDS = 20.0
"""One list, or its failure, answers for all nodes for so long: clouds limit the rate of calls."""
ZONES = ("availability", "zone", "availability_zone", "zones")
REGIONS = ("region", "location")
TYPES = ("instance_type", "machineType", "properties.hardwareProfile.vmSize", "size_slug", "flavorId")
"""Where drivers put a fact in a node's `extra`."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Instance:
    """A machine of the cloud; `extra` is what its driver tells beyond libcloud's common fields."""

    id: str
    names: frozenset[str]
    addresses: frozenset[str]
    metadata: InstanceMetadata
    extra: Mapping[str, Any]


def instance_of(machine: Any, *, prefix: str, region: str) -> Instance:
    """Return a node of libcloud in our terms."""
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
            zone=_fact(extra, ZONES),
            region=region or _fact(extra, REGIONS),
            type=_fact(extra, TYPES),
            shut_down=machine.state in {"stopped", "suspended", "paused"},
            external_addresses=public,
        ),
    )


def _fact(extra: Mapping[str, Any], paths: tuple[str, ...]) -> str:
    """Return the first fact that is there: a word, a list of one, a URL that ends in it, or an object of that name."""
    for path in paths:
        value: Any = extra
        for key in path.split("."):
            value = (value or {}).get(key)
        value = value[0] if value and isinstance(value, list) else getattr(value, "name", value)
        if value and isinstance(value, str):
            return value.rpartition("/")[2]
    return ""


class Inventory:
    """The account's instances."""

    def __init__(self, account: Account) -> None:
        self._account = account
        self._prefix = f"libcloud://{account.driver_name}/{account.region}/"
        self._lock = asyncio.Lock()
        self._listed_at = -math.inf
        self._instances: dict[str, Instance] = {}
        self._failure = ""

    def was_found(self, node: CloudNode) -> bool:
        """Tell whether a node has been an instance of this cloud and region."""
        return node.provider_id.startswith(self._prefix)

    async def find(self, node: CloudNode) -> Instance | None:
        """Return the instance of a node's providerID, or the one with its name and address; raises CloudError."""
        await self._refresh()
        if node.provider_id:
            return self._instances.get(node.provider_id)
        # Not by address alone: a shop's LAN may have the numbers of the cloud's, and a board reports what it likes.
        named = (each for each in self._instances.values() if node.name in each.names)
        return next((each for each in named if each.addresses.intersection(node.addresses)), None)

    async def _refresh(self) -> None:
        async with self._lock:
            if time.monotonic() - self._listed_at >= LIST_SECONDS:
                try:
                    self._instances = await self._account.call(self._list)
                    self._failure = ""
                except CloudError as error:
                    if str(error) != self._failure:
                        log.warning("cannot list instances: %s", error)
                    self._failure = str(error)
                self._listed_at = time.monotonic()
        if self._failure:
            raise CloudError(self._failure)

    def _list(self, driver: Any) -> dict[str, Instance]:
        living = (machine for machine in driver.list_nodes() if machine.state != "terminated")
        found = (instance_of(machine, prefix=self._prefix, region=self._account.region) for machine in living)
        return {each.metadata.provider_id: each for each in found}
