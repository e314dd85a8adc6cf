"""
The node's service proxy (kube-proxy): keeps packet rules in line with Services and EndpointSlices.

All changes since the last transaction are programmed by the next one.
"""

import asyncio
import logging
from collections.abc import Iterable
from dataclasses import replace

from edgekube.api.helpers.endpoint_slices import service_key
from edgekube.api.resource import Key, key_of
from edgekube.api.types import core_v1, discovery_v1
from edgekube.control.reconcile import Controller
from edgekube.network.base import ForwardingRule, Frontend, NetworkError, PodNetwork, ServiceRules
from edgekube.network.sysctl import has_ipv6
from edgekube.node_state.cluster_cache import ClusterCache
from edgekube.proxy.services.endpoints import unreachable_nodes
from edgekube.proxy.services.health_check_ports import HealthCheckServer, plan_health_check
from edgekube.proxy.services.host_ports import NotifyingPodNetwork, OpenNetwork, plan_host_ports
from edgekube.proxy.services.plan import DesiredRules, NodeContext, Rules, plan_change, plan_dns, plan_service
from edgekube.proxy.services.proxy_health import ProxyHealth
from edgekube.proxy.services.reachability import Reachability
from edgekube.proxy.services.reserved_ports import PortGuard, node_addresses
from edgekube.proxy.services.usage import ServiceUsage

log = logging.getLogger(__name__)

ZONE = "topology.kubernetes.io/zone"
_SETTLE_SECONDS = 2.0
"""Between a change of nftables and a look: our own changes are heard of, too, and counting rules takes time."""
_KEY = "services"
_DNS = Key("", "dns")
_KUBERNETES = Key("default", "kubernetes")


class ServiceProxy:
    """
    Programs `rules` for the node; `own_addresses` are service addresses the node answers itself (DNS).

    `network` waits for the pod network: who asks for it by `open_network` has pods' hostPorts programmed.
    At `health_port` the proxy tells how it is; 0: nowhere. `guard` knows which ports are reserved.
    """

    def __init__(  # noqa: PLR0913 - all that the composition root gives it
        self,
        cache: ClusterCache,
        rules: ServiceRules,
        node_name: str,
        *,
        network: OpenNetwork | None = None,
        own_addresses: Iterable[str] = (),
        gather: float = 0.1,
        check: float = 30.0,
        health_port: int = 0,
        status_port: int = 0,
        guard: PortGuard | None = None,
        usage: ServiceUsage | None = None,
    ) -> None:
        self._cache = cache
        self._rules = rules
        self._usage = usage
        self._here = NodeContext(node_name, frozenset(own_addresses))
        self._guard = guard or PortGuard(node_name)
        self._gather = gather
        """Seconds at least between two batches."""
        self._check = check
        """Seconds between looks whether the rules are still there."""
        self._slices: dict[Key, dict[Key, discovery_v1.EndpointSlice]] = {}
        self._dirty: set[Key] = set()
        self.unreachable: dict[Key, dict[str, str]] = {}
        """By Service: the nodes whose endpoints are left out, and why."""
        self._network = network
        self._host_ports: set[Key] = set()
        """The pods that have rules."""
        self._pods_stale = False
        self.own = ProxyHealth(
            lambda: cache.nodes.get(Key("", node_name)), ("IPv4", "IPv6") if has_ipv6() else ("IPv4",)
        )
        self.health = HealthCheckServer(self.own, own_port=health_port, status_port=status_port)
        self._desired = DesiredRules()
        self.programmed = asyncio.Event()
        """Set once the rules have been written."""
        self._desired.put(_DNS, plan_dns(self._here.own_addresses))
        self._programmed: dict[Frontend, ForwardingRule] | None = None
        """None: unknown, so everything must be written."""
        self._last = self._looked = float("-inf")
        self._controller = Controller("service-proxy", self)

    async def run(self) -> None:
        """Program everything once the caches are full, then follow changes until cancelled."""
        self._cache.services.subscribe(self._service_changed)
        self._cache.endpoint_slices.subscribe(self._slice_changed)
        self._cache.nodes.subscribe(self._node_changed)
        self._cache.pods.subscribe(self._pod_changed)
        async with asyncio.TaskGroup() as group:
            group.create_task(self.health.run(), name="health-checks")
            group.create_task(self._follow(), name="service-rules")
            if self._usage is not None:
                group.create_task(self._usage.run(), name="service-usage")

    async def open_network(self) -> PodNetwork:
        """Return the pod network, through which the proxy learns of pods' addresses."""
        if self._network is None:
            raise NetworkError("no pod network was given")
        return NotifyingPodNetwork(await self._network(), self._look_at_pods)

    async def _watch_connections(self, usage: ServiceUsage) -> None:
        def connecting(destination: Frontend) -> None:
            if (service := self._desired.owner_of(destination)) is not None:
                usage.use(service)

        usage.handlers.append(self._touch)
        try:
            await self._rules.watch(connecting)
        except NetworkError as error:
            log.warning(
                "this node gets the endpoints of all Services, used or not: the kernel cannot log packets (%s)",
                error,
            )
            usage.use_all()

    async def _follow(self) -> None:
        if self._usage is not None:
            await self._watch_connections(self._usage)
        # Pods too: the first batch replaces what another process left, their hostPorts among it.
        for copy in (self._cache.services, self._cache.endpoint_slices, self._cache.pods):
            await copy.synced.wait()
        self._look_at_machines()
        self._controller.queue.add(_KEY)
        await self._controller.run()

    def rules_changed(self) -> None:
        """Look soon whether our rules are still there: some program changed nftables."""
        self._looked = float("-inf")
        self._controller.queue.add_after(_KEY, _SETTLE_SECONDS)

    def set_reachability(self, ways: Reachability) -> None:
        """Select endpoints by these ways from now on."""
        self._settle_in(replace(self._here, ways=ways))

    def _service_changed(self, old: core_v1.Service | None, new: core_v1.Service | None) -> None:
        for service in (old, new):
            if service is not None:
                self._touch(key_of(service))

    def _slice_changed(
        self, old: discovery_v1.EndpointSlice | None, new: discovery_v1.EndpointSlice | None
    ) -> None:
        if old is not None and (service := service_key(old)) is not None:
            held = self._slices.get(service, {})
            held.pop(key_of(old), None)
            if not held:
                self._slices.pop(service, None)
            self._touch(service)
        if new is not None and (service := service_key(new)) is not None:
            self._slices.setdefault(service, {})[key_of(new)] = new
            self._touch(service)
            if service == _KUBERNETES:
                self._look_at_machines()

    def _node_changed(self, old: core_v1.Node | None, new: core_v1.Node | None) -> None:
        """Move to another zone, or learn of another address: every Service may have other endpoints or rules then."""
        addresses = [node_addresses(node) if node is not None else None for node in (old, new)]
        if addresses[0] != addresses[1]:
            self._look_at_machines()
        if new is None or new.metadata.name != self._here.node_name:
            return
        zone = new.metadata.labels.get(ZONE, "")
        if zone != self._here.zone:
            self._settle_in(replace(self._here, zone=zone))

    def _look_at_machines(self) -> None:
        """Find out which addresses and ports belong to the cluster itself."""
        nodes = self._cache.nodes
        own = nodes.get(Key("", self._here.node_name))
        if self._guard.update(own, self._slices.get(_KUBERNETES, {}).values()):
            self._look_at_pods()
            self._touch_all()
        self._settle_in(replace(self._here, nodes=frozenset[str]().union(*map(node_addresses, nodes))))

    def _settle_in(self, here: NodeContext) -> None:
        if here != self._here:
            self._here = here
            self._touch_all()

    def _touch_all(self) -> None:
        for service in self._cache.services:
            self._touch(key_of(service))

    def _pod_changed(self, old: core_v1.Pod | None, new: core_v1.Pod | None) -> None:
        if any(pod is not None and _has_host_port(pod) for pod in (old, new)):
            self._look_at_pods()

    def _look_at_pods(self) -> None:
        if self._host_ports or any(map(_has_host_port, self._cache.pods)):
            self._pods_stale = True
            self._soon()

    def _touch(self, service: Key) -> None:
        self._dirty.add(service)
        self.own.changed()
        self._soon()

    def _soon(self) -> None:
        wait = self._last + self._gather - asyncio.get_running_loop().time()
        if wait > 0:
            self._controller.queue.add_after(_KEY, wait)
        else:
            self._controller.queue.add(_KEY)

    async def reconcile(self, key: str) -> float:
        """Program what changed since the last time, or everything if it is not known what is programmed."""
        del key
        now = asyncio.get_running_loop().time()
        self._last = now
        if self._programmed is not None and now >= self._looked + self._check:
            if not await self._rules.intact():
                log.warning("nftables rules of Services were changed by another program: restoring them")
                self._programmed = None
            self._looked = now
        frontends = await self._plan_pods()
        frontends |= self._plan()
        # Until this has ended well, nobody knows what is programmed.
        programmed = self._programmed
        self._programmed = None
        if programmed is not None and await self._changed(programmed, frontends):
            self._programmed = programmed
        else:
            desired = self._desired.all()
            await self._rules.replace(desired)
            self._programmed = desired
            self._looked = now
        if not self._dirty:
            self.own.written()
            self.programmed.set()
            if self._usage is not None:
                self._usage.rules_written()
        return self._check

    def _plan(self) -> set[Frontend]:
        """Work off the changed Services; return the frontends that may differ."""
        frontends: set[Frontend] = set()
        while self._dirty:
            key = self._dirty.pop()
            try:
                frontends |= self._plan_service(key)
            except Exception:
                # One Service that cannot be planned must not stop the others; it keeps the rules it has.
                log.exception("Service %s: no rules can be made of it", key)
        return frontends

    def _plan_service(self, key: Key) -> set[Frontend]:
        service = self._cache.services.get(key)
        slices = tuple(self._slices.get(key, {}).values())
        rules: Rules = plan_service(service, slices, self._here) if service is not None else {}
        if self._usage is not None:
            rules = self._usage.adjust(key, rules)
        health = plan_health_check(service, slices, self._here.node_name) if service else None
        self.health.put(key, health)
        self.unreachable.pop(key, None)
        may_leave = service is not None and rules and service.spec.internal_traffic_policy != "Local"
        if may_leave and (nodes := unreachable_nodes(slices, self._here.ways)):
            self.unreachable[key] = nodes
        return self._desired.put(key, self._guard.admit(key, rules, service))

    async def _plan_pods(self) -> set[Frontend]:
        """Look at the pods with hostPorts, if something was heard of one."""
        if not self._pods_stale:
            return set()
        attached = await (await self._network()).list() if self._network is not None else ()
        self._pods_stale = False
        addresses = {item.uid: item.addresses for item in attached}
        wanted: dict[Key, tuple[core_v1.Pod, Rules]] = {}
        for pod in filter(_has_host_port, self._cache.pods):
            # A node without the master knows the pods it made itself; a static pod is only said to be there.
            said = [item.ip for item in pod.status.pod_ips] or [pod.status.pod_ip]
            held = addresses.get(pod.metadata.uid) or said
            # No Service is called so.
            key = Key(pod.metadata.namespace, f"pod/{pod.metadata.name}")
            try:
                wanted[key] = pod, plan_host_ports(pod, *held)
            except Exception:
                # As for Services: one that cannot be planned must not stop the others.
                log.exception("pod %s: no rules can be made of its hostPorts", key_of(pod))
        frontends: set[Frontend] = set()
        for key in self._host_ports | wanted.keys():
            owner, rules = wanted.get(key, (None, {}))
            frontends |= self._desired.put(key, self._guard.admit(key, rules, owner))
        self._host_ports = set(wanted)
        return frontends

    async def _changed(
        self, programmed: dict[Frontend, ForwardingRule], frontends: Iterable[Frontend]
    ) -> bool:
        """Bring `programmed` and the kernel up to date; False if the kernel holds something else than we think."""
        change = plan_change(programmed, self._desired, frontends)
        if not change:
            return True
        try:
            await self._rules.change(change.put, change.drop)
        except NetworkError as error:
            log.warning("updating service rules failed, rebuilding them: %s", error)
            return False
        for frontend in change.drop:
            del programmed[frontend]
        programmed |= change.put
        return True


def _has_host_port(pod: core_v1.Pod) -> bool:
    containers = (*pod.spec.containers, *pod.spec.init_containers)
    return any(port.host_port for container in containers for port in container.ports)
