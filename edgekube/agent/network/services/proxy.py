"""The node's service proxy, which replaces kube-proxy.

It keeps the packet rules in sync with Services and EndpointSlices. Changes are batched, so each transaction
programs all changes since the previous one.
"""

import asyncio
import logging
from collections.abc import Iterable
from dataclasses import replace

from edgekube.agent.network.services.endpoints import unreachable_nodes, with_only_endpoint
from edgekube.agent.network.services.health_check_ports import (
    HealthCheckServer,
    ServiceHealthCheck,
    plan_health_check,
)
from edgekube.agent.network.services.host_ports import plan_host_ports
from edgekube.agent.network.services.plan import (
    DesiredRules,
    NodeContext,
    Rules,
    is_confined,
    plan_change,
    plan_dns,
    plan_service,
)
from edgekube.agent.network.services.proxy_health import ProxyHealth
from edgekube.agent.network.services.reachability import Reachability
from edgekube.agent.network.services.reserved_ports import PortGuard, node_addresses
from edgekube.agent.network.services.usage import ServiceUsage
from edgekube.agent.state.cluster_cache import ClusterCache
from edgekube.api.edge.listeners import Listener
from edgekube.api.helpers.endpoint_slices import is_proxied, service_key
from edgekube.api.helpers.selectors import has_labels
from edgekube.api.resource import Key, key_of
from edgekube.api.types import core_v1, discovery_v1, meta_v1
from edgekube.client.control.reconcile import Controller
from edgekube.host.network.base import (
    ForwardingRule,
    Frontend,
    NetworkError,
    NotifyingPodNetwork,
    OpenNetwork,
    PodNetwork,
    ServiceRules,
)
from edgekube.host.network.sysctl import has_ipv6
from edgekube.lib.problems import Problem
from edgekube.lib.supervisor import Component, LoopGroup

log = logging.getLogger(__name__)

ZONE = "topology.kubernetes.io/zone"
_SETTLE_SECONDS = 2.0
"""The delay between an nftables change notification and the check.

This process's own changes also cause notifications, and counting the rules is slow.
"""
_KEY = "services"
_DNS = Key("", "dns")
_PROGRAMS = Key("", "programs")
_KUBERNETES = Key("default", "kubernetes")


class ServiceProxy:
    """The controller that programs the forwarding rules for Services and hostPorts on one node."""

    def __init__(  # noqa: PLR0913 - all dependencies are injected
        self,
        cache: ClusterCache,
        rules: ServiceRules,
        node_name: str,
        *,
        network: OpenNetwork | None = None,
        own_addresses: Iterable[str] = (),
        batch_seconds: float = 0.1,
        check_seconds: float = 30.0,
        health_port: int = 0,
        status_port: int = 0,
        guard: PortGuard | None = None,
        usage: ServiceUsage | None = None,
        api_endpoint: tuple[str, int] | None = None,
    ) -> None:
        """Create the service proxy.

        Args:
            cache: The node's copy of the cluster state.
            rules: The backend that programs the forwarding rules into the kernel.
            node_name: The name of this node.
            network: A function that waits until the pod network is ready and returns it. The `open_network`
                method wraps that network so that the hostPorts of attached pods are programmed.
            own_addresses: The Service addresses that the node serves itself, such as the DNS address.
            batch_seconds: The minimum time between two updates of the rules.
            check_seconds: The time between checks that the rules are intact.
            health_port: The port of the proxy's health endpoint, or 0 to disable it.
            status_port: The loopback port of the kube-proxy-compatible status pages, or 0 to disable it.
            guard: Prevents forwarding of ports that the cluster's machines need themselves.
            usage: The tracker of the Services that this node uses.
            api_endpoint: The address and port that replace the endpoints of the `kubernetes` Service.
        """
        self._cache = cache
        self._rules = rules
        self._usage = usage
        self._api_endpoint = api_endpoint
        self._context = NodeContext(node_name, frozenset(own_addresses))
        self._guard = guard or PortGuard(node_name)
        self._batch_seconds = batch_seconds
        """The minimum time between two updates of the rules."""
        self._check_seconds = check_seconds
        """The time between checks that the rules are intact."""
        self._slices: dict[Key, dict[Key, discovery_v1.EndpointSlice]] = {}
        self._dirty: set[Key] = set()
        self.unreachable: dict[Key, dict[str, str]] = {}
        """For each Service, the nodes whose endpoints are unreachable, each with the reason."""
        self._network = network
        self._host_ports: set[Key] = set()
        """The keys of the pods that have hostPort rules."""
        self._pods_stale = False
        self.own = ProxyHealth(
            lambda: cache.nodes.get(Key("", node_name)), ("IPv4", "IPv6") if has_ipv6() else ("IPv4",)
        )
        self.health = HealthCheckServer(self.own, own_port=health_port, status_port=status_port)
        self._health_checks: dict[Key, tuple[core_v1.Service, ServiceHealthCheck]] = {}
        self._desired = DesiredRules()
        self.programmed = asyncio.Event()
        """An event that is set once the rules have been written."""
        self._desired.put(_DNS, plan_dns(self._context.own_addresses))
        self._programmed: dict[Frontend, ForwardingRule] | None = None
        """The programmed rules. None means that they are unknown, so all rules must be rewritten."""
        self._last_sync_at = self._last_check_at = float("-inf")
        self._controller = Controller("service-proxy", self)
        self._is_subscribed = False
        self._is_watching_connections = False

    async def run(self) -> None:
        """Program all forwarding rules, then apply changes until canceled.

        This first waits until the node's copy of the cluster state is synced.
        """
        if not self._is_subscribed:
            self._is_subscribed = True
            self._cache.services.subscribe(self._service_changed)
            self._cache.endpoint_slices.subscribe(self._slice_changed)
            self._cache.nodes.subscribe(self._node_changed)
            self._cache.pods.subscribe(self._pod_changed)
            self._cache.parked_pods.subscribe(self._pod_changed)
            if self._usage is not None:
                self._usage.handlers.append(self._mark_dirty)
        async with LoopGroup() as group:
            group.start(Component("health-checks", self.health.run))
            group.start(Component("service-rules", self._sync_rules))
            if self._usage is not None:
                group.start(Component("service-usage", self._usage.run))

    async def open_network(self) -> PodNetwork:
        """Return a pod network that notifies the proxy when pods are attached or detached."""
        if self._network is None:
            raise NetworkError("the service proxy was created without a pod network")
        return NotifyingPodNetwork(
            await self._network(), on_attached=self._pod_attached, on_detached=self._mark_pods_dirty
        )

    async def _pod_attached(self) -> None:
        self._mark_pods_dirty()

    async def _watch_connections(self, usage: ServiceUsage) -> None:
        def connecting(destination: Frontend) -> None:
            if (service := self._desired.owner_of(destination)) is not None:
                usage.use(service)

        try:
            await self._rules.watch(connecting)
        except NetworkError as error:
            log.warning(
                "cannot detect which Services this node uses, because the kernel cannot log packets. "
                "The node therefore receives the endpoints of all Services (%s)",
                error,
            )
            usage.use_all()

    async def _sync_rules(self) -> None:
        if self._usage is not None and not self._is_watching_connections:
            await self._watch_connections(self._usage)
            self._is_watching_connections = True
        # Also wait for pods, because the first batch replaces all rules of the previous process, including
        # hostPorts.
        for source in (self._cache.services, self._cache.endpoint_slices, self._cache.pods):
            await source.synced.wait()
        self._update_machine_addresses()
        self._controller.queue.add(_KEY)
        await self._controller.run()

    def port_conflicts(self) -> list[Problem]:
        """Return a problem for each Service or pod that does not get a port of this machine.

        This omits a Service with a local pod on the host network, which may listen on the port itself.
        """
        on_host = [pod.metadata for pod in self._cache.pods if pod.spec.host_network]
        ports = {}
        for claim, reason in self._guard.plan.refused.items():
            if not claim.is_here:
                continue
            service = self._cache.services.get(claim.owner)
            # A Service without a selector may lead to a program of the machine.
            if service is None or (
                service.spec.selector
                and not any(has_labels(service.spec.selector, each.labels) for each in on_host)
            ):
                port = Listener(claim.frontend.port, claim.frontend.transport.name)
                ports[f"Port {port} is not forwarded to {claim.owner}, because {reason}."] = str(port.port)
        return [Problem(reason="PortShadowed", message=each, values={"port": ports[each]}) for each in ports]

    def rules_changed(self) -> None:
        """Schedule a check that the forwarding rules are intact, after nftables has changed."""
        self._last_check_at = float("-inf")
        self._controller.queue.add_after(_KEY, _SETTLE_SECONDS)

    def set_reachability(self, reachability: Reachability) -> None:
        """Update which nodes are reachable, and select the endpoints of all Services again."""
        self._set_context(replace(self._context, reachability=reachability))

    def _service_changed(self, old: core_v1.Service | None, new: core_v1.Service | None) -> None:
        for service in (old, new):
            if service is not None:
                self._mark_dirty(key_of(service))

    def _slice_changed(
        self, old: discovery_v1.EndpointSlice | None, new: discovery_v1.EndpointSlice | None
    ) -> None:
        if old is not None and (service := service_key(old)) is not None:
            slices = self._slices.get(service, {})
            slices.pop(key_of(old), None)
            if not slices:
                self._slices.pop(service, None)
            self._mark_dirty(service)
        if new is not None and (service := service_key(new)) is not None:
            self._slices.setdefault(service, {})[key_of(new)] = new
            self._mark_dirty(service)
            if service == _KUBERNETES:
                self._update_machine_addresses()

    def _node_changed(self, old: core_v1.Node | None, new: core_v1.Node | None) -> None:
        """Compute all forwarding rules again if this node's zone or any node's addresses changed."""
        addresses = [node_addresses(node) if node is not None else None for node in (old, new)]
        if addresses[0] != addresses[1]:
            self._update_machine_addresses()
        if new is None or new.metadata.name != self._context.node_name:
            return
        zone = new.metadata.labels.get(ZONE, "")
        if zone != self._context.zone:
            self._set_context(replace(self._context, zone=zone))

    def _update_machine_addresses(self) -> None:
        """Refresh the node and server addresses from which this proxy computes its forwarding rules.

        The port guard receives the addresses and reserved ports of this node and of the servers, so that no
        Service or host port can take over those ports. The `NodeContext` receives the IP addresses of all
        nodes. If anything changed, the affected rules are computed again.
        """
        nodes = self._cache.nodes
        own = nodes.get(Key("", self._context.node_name))
        if self._guard.update(own, self._slices.get(_KUBERNETES, {}).values()):
            self._mark_pods_dirty()
            self._mark_all_dirty()
        addresses = node_addresses(own) if own is not None else frozenset()
        all_addresses = frozenset[str]().union(*map(node_addresses, nodes))
        self._set_context(replace(self._context, nodes=all_addresses, addresses=addresses))

    def _set_context(self, context: NodeContext) -> None:
        if context != self._context:
            self._context = context
            self._mark_all_dirty()

    def _mark_all_dirty(self) -> None:
        for service in self._cache.services:
            self._mark_dirty(key_of(service))

    def _pod_changed(self, old: core_v1.Pod | None, new: core_v1.Pod | None) -> None:
        if any(pod is not None and _has_host_port(pod) for pod in (old, new)):
            self._mark_pods_dirty()

    def _mark_pods_dirty(self) -> None:
        if self._host_ports or any(map(_has_host_port, self._cache.pods)):
            self._pods_stale = True
            self._schedule_sync()

    def _mark_dirty(self, service: Key) -> None:
        self._dirty.add(service)
        self.own.changed()
        self._schedule_sync()

    def _schedule_sync(self) -> None:
        wait = self._last_sync_at + self._batch_seconds - asyncio.get_running_loop().time()
        if wait > 0:
            self._controller.queue.add_after(_KEY, wait)
        else:
            self._controller.queue.add(_KEY)

    async def reconcile(self, key: str) -> float:
        """Apply pending Service changes to the forwarding rules in the kernel.

        All rules are rewritten if another program has changed them or if their state is unknown.

        Returns:
            The number of seconds until the next call.
        """
        del key
        now = asyncio.get_running_loop().time()
        self._last_sync_at = now
        if self._programmed is not None and now >= self._last_check_at + self._check_seconds:
            if not await self._rules.intact():
                log.warning("nftables rules of Services were changed by another program: restoring them")
                self._programmed = None
            self._last_check_at = now
        frontends = await self._plan_pods()
        frontends |= self._plan()
        # The programmed state is unknown until the write has succeeded.
        programmed = self._programmed
        self._programmed = None
        frontends |= await self._plan_machine_ports(now)
        if programmed is not None and await self._apply_change(programmed, frontends):
            self._programmed = programmed
        else:
            desired = self._desired.all()
            await self._rules.replace(desired)
            self._programmed = desired
            self._last_check_at = now
        if not self._dirty:
            self.own.written()
            self.programmed.set()
            if self._usage is not None:
                self._usage.rules_written()
        return min(self._check_seconds, self._guard.scan_seconds)

    async def _plan_machine_ports(self, now: float) -> set[Frontend]:
        """Withhold the rules and health checks for taken ports, and return the affected frontends."""
        guard = self._guard
        frontends: set[Frontend] = set()
        if await guard.decide(now):
            frontends |= self._desired.withhold({(each.owner, each.frontend) for each in guard.plan.refused})
            frontends |= self._desired.put(_PROGRAMS, guard.plan.exemptions)
        for key, (service, check) in self._health_checks.items():
            self.health.put(key, check if guard.may_listen(service, check.port) else None)
        return frontends

    def _plan(self) -> set[Frontend]:
        """Compute the forwarding rules of all changed Services.

        Returns:
            The frontends (address, protocol and port) whose rules may have changed.
        """
        frontends: set[Frontend] = set()
        while self._dirty:
            key = self._dirty.pop()
            try:
                frontends |= self._plan_service(key)
            except Exception as error:  # noqa: BLE001 - one bad Service must not affect the others
                # The Service keeps its current rules.
                meta = meta_v1.ObjectMeta(namespace=key.namespace, name=key.name)
                self._cache.errors.report(core_v1.Service(metadata=meta), error, component="service-proxy")
        return frontends

    def _plan_service(self, key: Key) -> set[Frontend]:
        service = self._cache.services.get(key)
        slices = tuple(filter(is_proxied, self._slices.get(key, {}).values()))
        if key == _KUBERNETES and self._api_endpoint:
            slices = tuple(with_only_endpoint(each, self._api_endpoint) for each in slices)
        rules: Rules = plan_service(service, slices, self._context) if service is not None else {}
        if self._usage is not None:
            rules = self._usage.adjust(key, rules)
        health = plan_health_check(service, slices, self._context.node_name) if service else None
        if service is not None and health is not None:
            self._health_checks[key] = (service, health)
        elif self._health_checks.pop(key, None):
            self.health.put(key, None)
        self.unreachable.pop(key, None)
        may_use_other_nodes = (
            service is not None and rules and service.spec.internal_traffic_policy != "Local"
        )
        if may_use_other_nodes and (nodes := unreachable_nodes(slices, self._context.reachability)):
            self.unreachable[key] = nodes
        confined = service is not None and is_confined(service)
        return self._desired.put(key, self._guard.admit(key, rules, service), confined=confined)

    async def _plan_pods(self) -> set[Frontend]:
        """Compute the hostPort forwarding rules again if a pod has changed.

        Returns:
            The frontends (address, protocol and port) whose rules may have changed.
        """
        if not self._pods_stale:
            return set()
        attached = await (await self._network()).list() if self._network is not None else ()
        self._pods_stale = False
        addresses = {item.uid: item.addresses for item in attached}
        desired: dict[Key, tuple[core_v1.Pod, Rules]] = {}
        for pod in filter(_has_host_port, self._cache.pods):
            if self._cache.parked_pods.get(key_of(pod)) is not None:
                continue  # Its host ports belong to the version of the pod that runs.
            # Prefer the addresses that this node assigned, which it also knows while it is offline. For a
            # static pod, only the status has the address.
            status_ips = [item.ip for item in pod.status.pod_ips] or [pod.status.pod_ip]
            pod_ips = addresses.get(pod.metadata.uid) or status_ips
            # A Service name cannot contain a slash, so this key is unique.
            key = Key(pod.metadata.namespace, f"pod/{pod.metadata.name}")
            with self._cache.errors.isolate(pod, component="service-proxy"):
                desired[key] = pod, plan_host_ports(pod, *pod_ips)
        frontends: set[Frontend] = set()
        for key in self._host_ports | desired.keys():
            owner, rules = desired.get(key, (None, {}))
            frontends |= self._desired.put(key, self._guard.admit(key, rules, owner))
        self._host_ports = set(desired)
        return frontends

    async def _apply_change(
        self, programmed: dict[Frontend, ForwardingRule], frontends: Iterable[Frontend]
    ) -> bool:
        """Apply the forwarding rule changes for `frontends` to the kernel and to `programmed`.

        Return False if the kernel rejects the changes.
        """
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
