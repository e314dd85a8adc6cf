"""Compute forwarding rules from Services and EndpointSlices, as kube-proxy does.

The functions in this module do no I/O.
"""

from collections.abc import Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass, field, replace
from ipaddress import collapse_addresses

from edgekube.agent.network.services.endpoints import (
    FAMILIES,
    IPFamily,
    PortEndpoints,
    Slices,
    select_endpoints,
)
from edgekube.agent.network.services.reachability import Reachability
from edgekube.api.edge.dns import DNS_LISTEN_PORT
from edgekube.api.helpers.annotations import ANNOUNCED_BY_ANNOTATION, CONFINED_ANNOTATION
from edgekube.api.helpers.endpoint_slices import is_proxied
from edgekube.api.resource import Key
from edgekube.api.types import core_v1
from edgekube.host.network.base import Backend, ForwardingRule, Frontend, Transport

BALANCE_ANNOTATION = "edgekube.io/balance"
"""The Service annotation that selects backends randomly instead of round-robin if its value is "random"."""
_AFFINITY_SECONDS = 10800
"""The API default of `sessionAffinityConfig.clientIP.timeoutSeconds`."""

Rules = Mapping[Frontend, ForwardingRule]


@dataclass(frozen=True, slots=True)
class NodeContext:
    """The properties of a node that affect its Service forwarding rules."""

    node_name: str
    own_addresses: frozenset[str] = field(default=frozenset())
    """Addresses in the Service CIDR that this node serves itself, regardless of the Service's endpoints."""
    zone: str = ""
    """The value of the node's `topology.kubernetes.io/zone` label."""
    nodes: frozenset[str] = field(default=frozenset())
    """The addresses that the nodes of the cluster report in their status."""
    addresses: frozenset[str] = field(default=frozenset())
    """The addresses that this node reports in its status."""
    reachability: Reachability = field(default_factory=Reachability)


def is_confined(service: core_v1.Service) -> bool:
    """Return whether Pod Security forbids hostPorts in the namespace of a Service."""
    return CONFINED_ANNOTATION in service.metadata.annotations


def plan_service(
    service: core_v1.Service, slices: Slices, node: NodeContext
) -> dict[Frontend, ForwardingRule]:
    """Return the forwarding rules of one Service.

    The rules cover its cluster IPs, node ports, external IPs and load balancer addresses. Each IP family with
    a cluster IP gets separate rules, because its endpoints differ.

    Args:
        service: The Service.
        slices: The Service's EndpointSlices of all IP families.
        node: The node for which the rules are planned.
    """
    spec = service.spec
    if spec.type == "ExternalName" or not is_proxied(service):
        return {}
    rules: dict[Frontend, ForwardingRule] = {}
    for family in FAMILIES:
        cluster_ips = family.of(spec.cluster_ips or (spec.cluster_ip,))
        # A Service without a cluster IP is headless or has not been assigned one yet.
        if cluster_ips:
            family_slices = [item for item in slices if item.address_type == family.value]
            _plan_family(rules, service, family_slices, node, family=family, cluster_ips=cluster_ips)
    return {frontend: rule for frontend, rule in rules.items() if frontend.address not in node.own_addresses}


def plan_dns(addresses: Iterable[str]) -> Rules:
    """Return the rules that redirect port 53 of the cluster DNS IPs to the node's DNS server."""
    return {
        Frontend(address, transport, 53): ForwardingRule(
            "kube-system/kube-dns", (Backend(address, DNS_LISTEN_PORT),)
        )
        for address in addresses
        for transport in (Transport.UDP, Transport.TCP)
    }


def _plan_family(
    rules: dict[Frontend, ForwardingRule],
    service: core_v1.Service,
    slices: Slices,
    node: NodeContext,
    *,
    family: IPFamily,
    cluster_ips: Collection[str],
) -> None:
    spec = service.spec
    external = family.of(spec.external_ips)
    load_balancer_ips = family.of(_load_balancer_ips(service))
    # A connection to a node's address goes to that node, which decides whether to forward it. The status can
    # still list an address that a node no longer reports.
    is_announced = bool(service.metadata.annotations.get(ANNOUNCED_BY_ANNOTATION))
    is_on_nodes = not is_announced and not node.nodes.isdisjoint(load_balancer_ips)
    for port in spec.ports:
        try:
            transport = Transport[port.protocol or "TCP"]
        except KeyError:
            continue
        endpoints = select_endpoints(
            slices,
            port,
            node.node_name,
            node.zone,
            reachability=node.reachability,
            prefers_site=bool(spec.traffic_distribution),
        )
        internal_rule = _internal_rule(service, port, endpoints)
        external_rule = _external_rule(service, port, endpoints)
        rules |= {Frontend(address, transport, port.port): internal_rule for address in cluster_ips}
        if port.node_port and spec.type in {"NodePort", "LoadBalancer"}:
            rules[Frontend(family.any_address, transport, port.node_port)] = external_rule
        rules |= {
            Frontend(address, transport, port.port): replace(external_rule, own_address=address in node.nodes)
            for address in external
        }
        restricted = replace(external_rule, source_ranges=_sources(spec, family), own_address=is_on_nodes)
        rules |= {Frontend(address, transport, port.port): restricted for address in load_balancer_ips}
        if is_on_nodes and not node.addresses.isdisjoint(load_balancer_ips):
            # As on k3s, the port is also open at the machine's other addresses, such as those of Wi-Fi or a
            # VPN. A node port with the same number takes precedence.
            everywhere = Frontend(family.any_address, transport, port.port)
            rules.setdefault(everywhere, restricted)


def _internal_rule(
    service: core_v1.Service, port: core_v1.ServicePort, endpoints: PortEndpoints
) -> ForwardingRule:
    """Return the forwarding rule for one port of a Service's cluster IP."""
    local_only = service.spec.internal_traffic_policy == "Local"
    backends = endpoints.local if local_only else endpoints.cluster
    should_drop = bool(endpoints.cluster) and not backends
    return replace(_base_rule(service, port), backends=backends, drop_without_backends=should_drop)


def _external_rule(
    service: core_v1.Service, port: core_v1.ServicePort, endpoints: PortEndpoints
) -> ForwardingRule:
    """Return the forwarding rule for node ports, external IPs and load balancer addresses.

    Pods and the node itself reach all endpoints, regardless of the external traffic policy.
    """
    plain = _base_rule(service, port)
    if service.spec.external_traffic_policy != "Local":
        return replace(plain, backends=endpoints.cluster, masquerade=True)
    inside = endpoints.cluster if endpoints.cluster != endpoints.local else ()
    return replace(
        plain,
        backends=endpoints.local,
        internal_backends=inside,
        drop_without_backends=bool(inside) and not endpoints.local,
    )


def _base_rule(service: core_v1.Service, port: core_v1.ServicePort) -> ForwardingRule:
    name = f"{service.metadata.namespace}/{service.metadata.name}" + (f":{port.name}" if port.name else "")
    is_random = service.metadata.annotations.get(BALANCE_ANNOTATION) == "random"
    return ForwardingRule(name, (), _affinity(service.spec), random=is_random)


def _load_balancer_ips(service: core_v1.Service) -> Iterator[str]:
    """Yield a Service's load balancer IPs, except those with `ipMode: Proxy`."""
    status = service.status
    if service.spec.type == "LoadBalancer" and status.load_balancer is not None:
        # With `ipMode: Proxy`, packets must pass through the load balancer (KEP-1860).
        yield from (item.ip for item in status.load_balancer.ingress if item.ip_mode != "Proxy")


def _sources(spec: core_v1.ServiceSpec, family: IPFamily) -> tuple[str, ...]:
    """Return the source CIDRs of one family that may use the load balancer, or () to allow all."""
    networks = set()
    for text in spec.load_balancer_source_ranges:
        try:
            networks.add(family.network(text.strip(), strict=False))
        except ValueError:
            # This CIDR belongs to the other IP family.
            continue
    if any(network.prefixlen == 0 for network in networks):
        return ()
    return tuple(map(str, collapse_addresses(networks)))  # type: ignore[type-var]  # all of one family


def _affinity(spec: core_v1.ServiceSpec) -> int:
    if spec.session_affinity != "ClientIP":
        return 0
    config = spec.session_affinity_config
    seconds = (
        config.client_ip.timeout_seconds if config is not None and config.client_ip is not None else None
    )
    return seconds or _AFFINITY_SECONDS


class DesiredRules:
    """The desired forwarding rules of all Services.

    If two Services use the same address, protocol and port, the Service that sorts first by namespace and
    name gets the rule. Confined Services come last, in the order of their requests, so that none of them
    can displace another Service.
    """

    def __init__(self) -> None:
        self._services: dict[Key, Rules] = {}
        self._claims: dict[Frontend, list[Key]] = {}
        self._confined: set[Key] = set()
        self._withheld: set[tuple[Key, Frontend]] = set()

    def put(self, service: Key, rules: Rules, *, confined: bool = False) -> set[Frontend]:
        """Replace the forwarding rules of a Service. Empty rules remove the Service.

        Returns:
            The frontends (address, protocol and port) whose rules may have changed.
        """
        old = self._services.pop(service, {})
        self._confined.discard(service)
        if rules:
            self._services[service] = rules
            if confined:
                self._confined.add(service)
        for frontend in old.keys() - rules.keys():
            claims = self._claims[frontend]
            claims.remove(service)
            if not claims:
                del self._claims[frontend]
        for frontend in rules.keys() - old.keys():
            claims = self._claims.setdefault(frontend, [])
            claims.append(service)
            claims.sort(key=lambda key: (1,) if key in self._confined else (0, key))
        return {
            frontend for frontend in old.keys() | rules.keys() if old.get(frontend) != rules.get(frontend)
        }

    def withhold(self, rules: set[tuple[Key, Frontend]]) -> set[Frontend]:
        """Replace the set of rules that must not be programmed, and return the affected frontends."""
        changed = {frontend for _service, frontend in rules ^ self._withheld}
        self._withheld = rules
        return changed

    def _owner(self, frontend: Frontend) -> Key | None:
        owner = None
        for service in self._claims.get(frontend, ()):
            if (service, frontend) not in self._withheld:
                # A node can report any address as its own, which must not disable a cluster IP.
                if not self._services[service][frontend].own_address:
                    return service
                owner = owner or service
        return owner

    def get(self, frontend: Frontend) -> ForwardingRule | None:
        """Return the desired forwarding rule for an address, protocol and port (`frontend`).

        Return None if no Service uses that frontend.
        """
        owner = self._owner(frontend)
        return self._services[owner][frontend] if owner else None

    def owner_of(self, destination: Frontend) -> Key | None:
        """Return the Service that a connection's destination belongs to, or None.

        The destination is matched by its exact address and port first, and then as a node port.
        """
        family = IPFamily.IPV6 if ":" in destination.address else IPFamily.IPV4
        return self._owner(destination) or self._owner(destination._replace(address=family.any_address))

    def all(self) -> dict[Frontend, ForwardingRule]:
        """Return the desired forwarding rules of all Services."""
        return {frontend: rule for frontend in self._claims if (rule := self.get(frontend))}

    def services(self) -> Collection[Key]:
        """Return the Services that have forwarding rules."""
        return self._services.keys()


@dataclass(frozen=True, slots=True)
class RuleChange:
    """The difference between the forwarding rules in the kernel and the desired rules."""

    put: Rules
    drop: Collection[Frontend]

    def __bool__(self) -> bool:
        return bool(self.put or self.drop)


def plan_change(programmed: Rules, requested: DesiredRules, frontends: Iterable[Frontend]) -> RuleChange:
    """Compare the forwarding rules in the kernel with the desired ones, and return the change.

    Args:
        programmed: The rules that are in the kernel.
        requested: The desired rules of all Services.
        frontends: The frontends (address, protocol and port) to compare. All others are assumed to be
            unchanged.
    """
    put: dict[Frontend, ForwardingRule] = {}
    drop: list[Frontend] = []
    for frontend in frontends:
        desired = requested.get(frontend)
        if desired is None:
            if frontend in programmed:
                drop.append(frontend)
        elif programmed.get(frontend) != desired:
            put[frontend] = desired
    return RuleChange(put, drop)
