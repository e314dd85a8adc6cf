"""The ServiceCIDR controller (KEP-1880).

It makes the addresses of each ServiceCIDR available for allocation. A deleted ServiceCIDR provides no new
addresses. Its finalizer is removed when each of its addresses is either free or covered by another
ServiceCIDR.
"""

import asyncio
import ipaddress
import logging
from collections.abc import Iterable, Sequence
from contextlib import suppress

import msgspec

from edgekube.api.errors import AlreadyExists, Expired, NotFound, StatusError, Timeout
from edgekube.api.helpers.conditions import conditions_with
from edgekube.api.kinds.networking_v1 import IP_ADDRESSES, SERVICE_CIDRS
from edgekube.apiserver.base.request_info import RequestTarget
from edgekube.apiserver.base.user import SERVER_USER
from edgekube.apiserver.cache.loop_errors import LoopErrors
from edgekube.apiserver.cache.watch_caches import WatchCaches
from edgekube.apiserver.ipallocator.cluster_ips import DEFAULT_CIDR, ClusterIpAllocator, Network
from edgekube.apiserver.registry.registry import Registry
from edgekube.apiserver.registry.subresource_strategy import STATUS
from edgekube.apiserver.registry.write_request import WriteRequest
from edgekube.apiserver.store.base import StoreUnavailable
from edgekube.client.control.object_errors import ObjectErrors
from edgekube.lib.clock import format_time, utcnow
from edgekube.lib.json_types import JsonObject
from edgekube.lib.tasks import TaskGroup

log = logging.getLogger(__name__)

FINALIZER = "networking.k8s.io/service-cidr-finalizer"
RETRY_SECONDS = 1.0
RELEASE_CHECK_SECONDS = 1.0
"""The interval between checks of a deleted ServiceCIDR that is still in use."""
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
    """Return a ServiceCIDR's conditions with the Ready condition updated.

    Args:
        cidr: The ServiceCIDR object.
        desired: The status, reason and message of the Ready condition.
        now: The current time as an RFC 3339 string, which is used if the status changes.
    """
    status, reason, message = desired
    ready = {"message": message, "reason": reason, "status": status, "type": "Ready"}
    return conditions_with(cidr.get("status"), ready, now=now)


def in_use(networks: Iterable[Network], others: Iterable[Network], allocated: Iterable[str]) -> bool:
    """Return whether an allocated address depends on a ServiceCIDR.

    Args:
        networks: The networks of that ServiceCIDR.
        others: The networks of all other ServiceCIDRs. Addresses that they also cover do not count.
        allocated: All allocated addresses.
    """
    networks = tuple(networks)
    others = tuple(others)
    for text in allocated:
        address = ipaddress.ip_address(text)
        if any(address in network for network in networks) and not any(
            address in network for network in others
        ):
            return True
    return False


class ServiceCidrController:
    """Keeps the allocator's CIDRs and the conditions of ServiceCIDR objects up to date."""

    def __init__(
        self, caches: WatchCaches, registry: Registry, *, allocator: ClusterIpAllocator, errors: ObjectErrors
    ) -> None:
        self._errors = LoopErrors(errors, caches, resource=SERVICE_CIDRS)
        self._caches = caches
        self._registry = registry
        self._allocator = allocator
        self._finalizing: set[str] = set()

    async def load(self) -> None:
        """Load the stored ServiceCIDRs. Call this before serving the first request."""
        for cidr in await self._registry.storage.all(SERVICE_CIDRS):
            with self._errors.isolate(cidr["metadata"]["name"]):
                self._update_allocator(cidr)

    async def run(self) -> None:
        """Watch and reconcile the ServiceCIDRs until cancelled."""
        self._finalizing.clear()
        async with TaskGroup() as group:
            while True:
                try:
                    await self._watch(group)
                except Expired:
                    continue
                except (StoreUnavailable, Timeout) as error:
                    # The next watch starts with all objects, so it repeats the failed write.
                    log.warning("cannot reconcile ServiceCIDRs: %s; retrying in %g s", error, RETRY_SECONDS)
                    await asyncio.sleep(RETRY_SECONDS)

    async def _watch(self, group: TaskGroup) -> None:
        cache = await self._caches.fresh(SERVICE_CIDRS)
        with cache.watch(None) as watcher:
            for name in self._allocator.cidrs():
                # The ServiceCIDR was deleted while no watch was running.
                if name != DEFAULT_CIDR and cache.get("", name) is None:
                    self._allocator.remove_cidr(name)
            if cache.get("", DEFAULT_CIDR) is None:
                await self._create_default()
            async for event in watcher:
                try:
                    with self._errors.isolate(event.entry.name):
                        if event.type.value == "DELETED":
                            self._allocator.remove_cidr(event.entry.name)
                            if event.entry.name == DEFAULT_CIDR:
                                await self._create_default()
                            continue
                        await self._reconcile(msgspec.json.decode(event.entry.raw), group)
                except StatusError as error:
                    # Another writer was faster. The next event or restart reconciles the object.
                    log.warning("cannot reconcile ServiceCIDR %s: %s", event.entry.name, error)

    async def _create_default(self) -> None:
        """Create the default ServiceCIDR object from the configured service CIDRs."""
        tree = {
            "metadata": {"name": DEFAULT_CIDR},
            "spec": {"cidrs": [str(network) for network in self._allocator.networks]},
        }
        target = RequestTarget(SERVICE_CIDRS, "", DEFAULT_CIDR)
        with suppress(AlreadyExists):
            await self._registry.create(WriteRequest(target=target, user=SERVER_USER), tree)

    def _update_allocator(self, cidr: JsonObject) -> None:
        meta = cidr["metadata"]
        if "deletionTimestamp" in meta:
            self._allocator.remove_cidr(meta["name"])
        else:
            self._allocator.add_cidr(meta["name"], networks_of(cidr))

    async def _reconcile(self, cidr: JsonObject, group: TaskGroup) -> None:
        meta = cidr["metadata"]
        name = meta["name"]
        has_finalizer = FINALIZER in (meta.get("finalizers") or ())
        self._update_allocator(cidr)
        if "deletionTimestamp" in meta:
            if has_finalizer and name not in self._finalizing:
                self._finalizing.add(name)
                group.create_task(self._finalize(name), name=f"service-cidr-{name}")
            return
        if not has_finalizer:
            await self._update_finalizer(name, add=True)
        await self._write_condition(cidr, READY)

    async def _finalize(self, name: str) -> None:
        """Remove the finalizer of a deleted ServiceCIDR once its addresses are released."""
        try:
            while True:
                with self._errors.isolate(name):
                    if await self._try_finalize(name):
                        break
                await asyncio.sleep(RELEASE_CHECK_SECONDS)
        finally:
            self._finalizing.discard(name)

    async def _try_finalize(self, name: str) -> bool:
        """Remove the finalizer of a deleted ServiceCIDR if no allocated address depends on it.

        An address that another ServiceCIDR also covers does not block the deletion.

        Returns:
            True if nothing is left to do, or False if the caller must try again later.
        """
        try:
            target = RequestTarget(SERVICE_CIDRS, "", name)
            cidr = await self._registry.storage.find(SERVICE_CIDRS, target.key)
            if cidr is None or "deletionTimestamp" not in cidr["metadata"]:
                return True
            allocated = [
                found["metadata"]["name"] for found in await self._registry.storage.all(IP_ADDRESSES)
            ]
            if in_use(
                networks_of(cidr), self._allocator.others(name), (*allocated, *self._allocator.allocated())
            ):
                await self._write_condition(cidr, IN_USE)
                return False
            await self._update_finalizer(name, add=False)
        except NotFound:
            return True
        except (StatusError, StoreUnavailable) as error:
            log.warning("cannot finalize ServiceCIDR %s: %s", name, error)
            return False
        return True

    async def _update_finalizer(self, name: str, *, add: bool) -> None:
        def update(tree: JsonObject) -> JsonObject:
            meta = tree["metadata"]
            others = [finalizer for finalizer in meta.get("finalizers") or () if finalizer != FINALIZER]
            meta["finalizers"] = [*others, FINALIZER] if add else others
            return tree

        target = RequestTarget(SERVICE_CIDRS, "", name)
        await self._registry.guaranteed_update(WriteRequest(target=target, user=SERVER_USER), update)

    async def _write_condition(self, cidr: JsonObject, ready: tuple[str, str, str]) -> None:
        desired = ready_conditions(cidr, ready, format_time(utcnow()))
        if desired == (cidr.get("status") or {}).get("conditions"):
            return

        def update(tree: JsonObject) -> JsonObject:
            return {**tree, "status": {**(tree.get("status") or {}), "conditions": desired}}

        target = RequestTarget(SERVICE_CIDRS, "", cidr["metadata"]["name"], "status")
        await self._registry.guaranteed_update(
            WriteRequest(target=target, user=SERVER_USER), update, strategy=STATUS
        )
