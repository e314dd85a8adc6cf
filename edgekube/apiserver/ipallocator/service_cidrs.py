"""
The ServiceCIDR controller: offers the addresses of ready ranges, protects those in use (KEP-1880).

A ServiceCIDR that is deleted gives no more addresses; it goes when every address it had is free, or
in another's range as well.
"""

import asyncio
import ipaddress
import logging
from collections.abc import Iterable, Sequence
from contextlib import suppress

import msgspec

from edgekube.api.errors import AlreadyExists, Expired, NotFound, StatusError
from edgekube.api.kinds.networking_v1 import IP_ADDRESSES, SERVICE_CIDRS
from edgekube.apiserver.base.request_info import RequestTarget
from edgekube.apiserver.base.user import User
from edgekube.apiserver.cache.watch_caches import WatchCaches
from edgekube.apiserver.ipallocator.cluster_ips import DEFAULT_CIDR, ClusterIpAllocator, Network
from edgekube.apiserver.registry.registry import Registry
from edgekube.apiserver.registry.subresource_strategy import STATUS
from edgekube.apiserver.registry.write_request import WriteRequest
from edgekube.lib.clock import format_time, utcnow
from edgekube.lib.json_types import JsonObject
from edgekube.store.base import StoreUnavailable

log = logging.getLogger(__name__)

SERVER_USER = User("system:apiserver", ("system:masters",))
FINALIZER = "networking.k8s.io/service-cidr-finalizer"
RELEASE_CHECK_SECONDS = 1.0
"""Until a range that is in use is looked at again."""
READY = ("True", "", "Kubernetes Service CIDR is ready")
IN_USE = (
    "False",
    "Terminating",
    "There are still IPAddresses referencing the ServiceCIDR, please remove them or create a new ServiceCIDR",
)


def networks_of(cidr: JsonObject) -> Sequence[Network]:
    """Return a ServiceCIDR's networks."""
    return [ipaddress.ip_network(text) for text in cidr["spec"]["cidrs"]]


def ready_conditions(cidr: JsonObject, desired: tuple[str, str, str], now: str) -> list[JsonObject]:
    """Return its conditions with `desired` as Ready (status, reason, message)."""
    status, reason, message = desired
    before = (cidr.get("status") or {}).get("conditions") or []
    old: JsonObject = next((condition for condition in before if condition["type"] == "Ready"), {})
    since = old.get("lastTransitionTime", now) if old.get("status") == status else now
    ready = {
        "lastTransitionTime": since,
        "message": message,
        "reason": reason,
        "status": status,
        "type": "Ready",
    }
    return [*(condition for condition in before if condition["type"] != "Ready"), ready]


def in_use(mine: Iterable[Network], others: Iterable[Network], taken: Iterable[str]) -> bool:
    """Whether an allocated address is in one of these networks and in none of the others."""
    mine = tuple(mine)
    others = tuple(others)
    for text in taken:
        address = ipaddress.ip_address(text)
        if any(address in network for network in mine) and not any(address in network for network in others):
            return True
    return False


class ServiceCidrController:
    """Keeps the allocator's ranges and the ServiceCIDRs' conditions up to date."""

    def __init__(self, caches: WatchCaches, registry: Registry, ranges: ClusterIpAllocator) -> None:
        self._caches = caches
        self._registry = registry
        self._ranges = ranges
        self._leaving: set[str] = set()

    async def load(self) -> None:
        """Read the ServiceCIDRs before the first request."""
        for cidr in await self._registry.storage.all(SERVICE_CIDRS):
            self._range(cidr)

    async def run(self) -> None:
        """Follow the ServiceCIDRs until cancelled."""
        async with asyncio.TaskGroup() as group:
            while True:
                with suppress(Expired):
                    await self._follow(group)

    async def _follow(self, group: asyncio.TaskGroup) -> None:
        cache = await self._caches.fresh(SERVICE_CIDRS)
        with cache.watch(None) as watcher:
            for name in self._ranges.cidrs():
                # It went while nobody watched.
                if name != DEFAULT_CIDR and cache.get("", name) is None:
                    self._ranges.remove_cidr(name)
            if cache.get("", DEFAULT_CIDR) is None:
                await self._provide()
            async for event in watcher:
                try:
                    if event.type.value == "DELETED":
                        self._ranges.remove_cidr(event.entry.name)
                        if event.entry.name == DEFAULT_CIDR:
                            await self._provide()
                        continue
                    await self._changed(msgspec.json.decode(event.entry.raw), group)
                except (StatusError, StoreUnavailable) as error:
                    # Somebody was faster, or the store is away: the next change or start sees to it.
                    log.warning("ServiceCIDR %s: %s", event.entry.name, error)
                except Exception:
                    # One that breaks us must neither stop the others nor end the server.
                    log.exception("ServiceCIDR %s", event.entry.name)

    async def _provide(self) -> None:
        """Make the ServiceCIDR of the configured range."""
        tree = {
            "metadata": {"name": DEFAULT_CIDR},
            "spec": {"cidrs": [str(network) for network in self._ranges.networks]},
        }
        target = RequestTarget(SERVICE_CIDRS, "", DEFAULT_CIDR)
        with suppress(AlreadyExists):
            await self._registry.create(WriteRequest(target=target, user=SERVER_USER), tree)

    def _range(self, cidr: JsonObject) -> None:
        meta = cidr["metadata"]
        if "deletionTimestamp" in meta:
            self._ranges.remove_cidr(meta["name"])
        else:
            self._ranges.add_cidr(meta["name"], networks_of(cidr))

    async def _changed(self, cidr: JsonObject, group: asyncio.TaskGroup) -> None:
        meta = cidr["metadata"]
        name = meta["name"]
        ours = FINALIZER in (meta.get("finalizers") or ())
        self._range(cidr)
        if "deletionTimestamp" in meta:
            if ours and name not in self._leaving:
                self._leaving.add(name)
                group.create_task(self._leave(name), name=f"service-cidr-{name}")
            return
        if not ours:
            await self._finalizers(name, add=True)
        await self._tell(cidr, READY)

    async def _leave(self, name: str) -> None:
        """Remove the finalizer of a deleted ServiceCIDR once its addresses are released."""
        try:
            while True:
                if await self._left(name):
                    break
                await asyncio.sleep(RELEASE_CHECK_SECONDS)
        finally:
            self._leaving.discard(name)

    async def _left(self, name: str) -> bool:
        try:
            target = RequestTarget(SERVICE_CIDRS, "", name)
            cidr = await self._registry.storage.find(SERVICE_CIDRS, target.key)
            if cidr is None or "deletionTimestamp" not in cidr["metadata"]:
                return True
            taken = [found["metadata"]["name"] for found in await self._registry.storage.all(IP_ADDRESSES)]
            if in_use(networks_of(cidr), self._ranges.others(name), (*taken, *self._ranges.allocated())):
                await self._tell(cidr, IN_USE)
                return False
            await self._finalizers(name, add=False)
        except NotFound:
            return True
        except (StatusError, StoreUnavailable) as error:
            log.warning("ServiceCIDR %s: %s", name, error)
            return False
        return True

    async def _finalizers(self, name: str, *, add: bool) -> None:
        def update(tree: JsonObject) -> JsonObject:
            meta = tree["metadata"]
            others = [finalizer for finalizer in meta.get("finalizers") or () if finalizer != FINALIZER]
            meta["finalizers"] = [*others, FINALIZER] if add else others
            return tree

        target = RequestTarget(SERVICE_CIDRS, "", name)
        await self._registry.guaranteed_update(WriteRequest(target=target, user=SERVER_USER), update)

    async def _tell(self, cidr: JsonObject, ready: tuple[str, str, str]) -> None:
        desired = ready_conditions(cidr, ready, format_time(utcnow()))
        if desired == (cidr.get("status") or {}).get("conditions"):
            return

        def update(tree: JsonObject) -> JsonObject:
            return {**tree, "status": {**(tree.get("status") or {}), "conditions": desired}}

        target = RequestTarget(SERVICE_CIDRS, "", cidr["metadata"]["name"], "status")
        await self._registry.guaranteed_update(
            WriteRequest(target=target, user=SERVER_USER), update, part=STATUS
        )
