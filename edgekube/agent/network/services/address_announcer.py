"""Announce with ARP and NDP the load balancer addresses that are assigned to this node.

The node reports its subnets, and the cloud controller assigns each address to a node in its subnet.
"""

import asyncio
from collections.abc import Callable
from functools import cached_property

from edgekube.agent.network.services.endpoints import FAMILIES
from edgekube.agent.state.cluster_cache import ClusterCache
from edgekube.api.edge.board_annotations import MAX_SUBNETS
from edgekube.api.helpers.annotations import ANNOUNCED_BY_ANNOTATION
from edgekube.api.types import core_v1
from edgekube.client.control.reconcile import Controller
from edgekube.host.network.neighbors.announce import AddressAnnouncer
from edgekube.host.network.neighbors.lan_interfaces import read_lans
from edgekube.lib.problems import Problem, Problems, Subject

_KEY = "addresses"
POOLS = Subject(kind="ConfigMap", namespace="kube-system", name="cloud-config")
CHECK_SECONDS = 15.0
SUBNET_SECONDS = 10.0
CONFLICT_SECONDS = 70.0
"""The time after which a yielded address is a problem. After a failover, the next probe regains it."""


def announced_addresses(service: core_v1.Service, node_name: str) -> tuple[str, ...]:
    """Return a Service's load balancer addresses that this node must announce with ARP or NDP."""
    if (
        service.spec.type != "LoadBalancer"
        or service.metadata.annotations.get(ANNOUNCED_BY_ANNOTATION) != node_name
    ):
        return ()
    ingress = service.status.load_balancer.ingress if service.status.load_balancer else ()
    addresses = [item.ip for item in ingress]
    return tuple(address for family in FAMILIES for address in family.of(addresses))


async def follow_subnets(report: Callable[[list[str], list[str]], None], *, ipv6: bool) -> None:
    """Pass this node's subnets and routers to `report` at regular intervals, until canceled."""
    while True:
        lans = read_lans(ipv6=ipv6)
        subnets = [str(subnet) for subnet in lans.subnets[:MAX_SUBNETS]]
        report(subnets, [str(router[0]) for router in lans.routers[:MAX_SUBNETS]])
        await asyncio.sleep(SUBNET_SECONDS)


class ServiceAddressAnnouncer:
    """The controller that announces this node's load balancer addresses with ARP and NDP.

    It passes the addresses to an `AddressAnnouncer`, which sends the packets.
    """

    def __init__(self, cache: ClusterCache, node_name: str, *, problems: Problems) -> None:
        self._problems = problems
        self._last_held: dict[str, float] = {}
        self._cache = cache
        self._has_had_address = asyncio.Event()
        self._node_name = node_name
        self._controller: Controller[str] = Controller("announcer", self)
        self._last: frozenset[str] = frozenset()
        self._controller.watch(self._cache.services, self._keys)

    async def run(self) -> None:
        """Watch Services and announce their load balancer addresses by ARP and NDP, until canceled."""
        self._controller.queue.add(_KEY)
        await self._controller.run()

    async def send_packets(self) -> None:
        """Run the announcer until canceled. Its sockets are opened when this node gets its first address."""
        await self._has_had_address.wait()
        await self._announcer.run()

    @cached_property
    def _announcer(self) -> AddressAnnouncer:
        from edgekube.host.network.neighbors import packet_socket  # noqa: PLC0415 - few nodes need it

        return AddressAnnouncer(packet_socket.dual_stack_socket())

    def _keys(self, service: core_v1.Service) -> list[str]:
        return [_KEY] if announced_addresses(service, self._node_name) else []

    async def reconcile(self, key: str) -> float | None:
        """Update the load balancer addresses that this node announces with ARP and NDP, if changed."""
        del key
        desired = frozenset(
            address
            for service in self._cache.services
            for address in announced_addresses(service, self._node_name)
        )
        if desired != self._last:
            self._announcer.set_addresses(desired)
            self._has_had_address.set()
            self._last = desired
        self._report_problems()
        return CHECK_SECONDS if desired else None

    def _report_problems(self) -> None:
        """Report the addresses that this node has yielded to another device."""
        now = asyncio.get_running_loop().time()
        self._last_held = {
            each: now if self._announcer.is_held(each) else self._last_held.get(each, now)
            for each in self._last
        }
        if taken := sorted(each for each, time in self._last_held.items() if now - time > CONFLICT_SECONDS):
            message = f"Another device on the LAN uses the load balancer address {', '.join(taken)}."
            self._problems.report(Problem(reason="PoolAddressInUse", subject=POOLS, message=message))
        else:
            self._problems.clear("PoolAddressInUse")
