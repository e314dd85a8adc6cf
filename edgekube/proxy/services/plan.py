"""Plans forwarding rules from Services and EndpointSlices, as kube-proxy does; pure."""

from collections.abc import Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass, field, replace
from ipaddress import collapse_addresses

from edgekube.api.helpers.annotations import ANNOUNCED_BY_ANNOTATION
from edgekube.api.resource import Key
from edgekube.api.types import core_v1
from edgekube.network.base import Backend, ForwardingRule, Frontend, Transport
from edgekube.proxy.services.endpoints import FAMILIES, IPFamily, PortEndpoints, Slices, select_endpoints
from edgekube.proxy.services.reachability import Reachability

BALANCE = "edgekube.io/balance"
"""Annotation of a Service: "random" selects backends randomly instead of round-robin."""
DNS_LISTEN_PORT = 253
"""
Where the node's DNS server listens. A socket at port 53 of any address would keep Pi-hole from binding 0.0.0.0:53.

From 1024 on, any account could take the port while the agent restarts, and answer all pods; from 512 on, NFS clients take theirs.
"""
_NOT_PROXIED = frozenset({"service.kubernetes.io/service-proxy-name", "service.kubernetes.io/headless"})
"""Labels of Services that kube-proxy does not watch."""
_AFFINITY_SECONDS = 10800
"""The API's default of sessionAffinityConfig.clientIP.timeoutSeconds."""

Rules = Mapping[Frontend, ForwardingRule]


@dataclass(frozen=True, slots=True)
class NodeContext:
    """The node that rules are planned for."""

    node_name: str
    own_addresses: frozenset[str] = field(default=frozenset())
    """Addresses of the service range that this node answers itself, whatever their Service says."""
    zone: str = ""
    """The node's topology.kubernetes.io/zone."""
    nodes: frozenset[str] = field(default=frozenset())
    """Addresses that nodes of the cluster say they have."""
    ways: Reachability = field(default_factory=Reachability)


def plan_service(
    service: core_v1.Service, slices: Slices, here: NodeContext
) -> dict[Frontend, ForwardingRule]:
    """
    Return the rules of one Service: its cluster IPs, node ports, external and load balancer addresses.

    Each family it has a cluster IP of has rules of its own: the endpoints are others.
    """
    spec = service.spec
    if spec.type == "ExternalName" or not _NOT_PROXIED.isdisjoint(service.metadata.labels):
        return {}
    rules: dict[Frontend, ForwardingRule] = {}
    for family in FAMILIES:
        cluster_ips = family.of(spec.cluster_ips or (spec.cluster_ip,))
        # Without: headless, or not given an address yet.
        if cluster_ips:
            near = [item for item in slices if item.address_type == family.value]
            _plan_family(rules, service, near, here, family=family, cluster_ips=cluster_ips)
    return {frontend: rule for frontend, rule in rules.items() if frontend.address not in here.own_addresses}


def plan_dns(addresses: Iterable[str]) -> Rules:
    """Return the rules that lead from port 53 of the cluster's DNS addresses to this node's own server."""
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
    here: NodeContext,
    *,
    family: IPFamily,
    cluster_ips: Collection[str],
) -> None:
    spec = service.spec
    external = family.of(spec.external_ips)
    balanced = family.of(_balanced(service))
    for port in spec.ports:
        try:
            transport = Transport[port.protocol or "TCP"]
        except KeyError:
            continue
        choice = select_endpoints(
            slices,
            port,
            here.node_name,
            here.zone,
            ways=here.ways,
            prefers_site=bool(spec.traffic_distribution),
        )
        inside = _within(service, port, choice)
        outside = _from_outside(service, port, choice)
        rules |= {Frontend(address, transport, port.port): inside for address in cluster_ips}
        if port.node_port and spec.type in {"NodePort", "LoadBalancer"}:
            rules[Frontend(family.any_address, transport, port.node_port)] = outside
        rules |= {Frontend(address, transport, port.port): outside for address in external}
        ranged = replace(outside, source_ranges=_sources(spec, family))
        # Without an announcer it may be a node's address; then the connection goes there, and that node forwards it.
        unannounced = here.nodes if not service.metadata.annotations.get(ANNOUNCED_BY_ANNOTATION) else ()
        rules |= {
            Frontend(address, transport, port.port): replace(ranged, own_address=address in unannounced)
            for address in balanced
        }


def _within(service: core_v1.Service, port: core_v1.ServicePort, choice: PortEndpoints) -> ForwardingRule:
    """Return what the cluster IP does."""
    near_only = service.spec.internal_traffic_policy == "Local"
    backends = choice.local if near_only else choice.cluster
    silent = bool(choice.cluster) and not backends
    return replace(_plain(service, port), backends=backends, drop_without_backends=silent)


def _from_outside(
    service: core_v1.Service, port: core_v1.ServicePort, choice: PortEndpoints
) -> ForwardingRule:
    """Return what the other addresses do: pods and the node itself reach all endpoints whatever the policy."""
    plain = _plain(service, port)
    if service.spec.external_traffic_policy != "Local":
        return replace(plain, backends=choice.cluster, masquerade=True)
    inside = choice.cluster if choice.cluster != choice.local else ()
    return replace(
        plain,
        backends=choice.local,
        internal_backends=inside,
        drop_without_backends=bool(inside) and not choice.local,
    )


def _plain(service: core_v1.Service, port: core_v1.ServicePort) -> ForwardingRule:
    name = f"{service.metadata.namespace}/{service.metadata.name}" + (f":{port.name}" if port.name else "")
    chance = service.metadata.annotations.get(BALANCE) == "random"
    return ForwardingRule(name, (), _affinity(service.spec), random=chance)


def _balanced(service: core_v1.Service) -> Iterator[str]:
    """Return the addresses the load balancer gave that this node answers for."""
    status = service.status
    if service.spec.type == "LoadBalancer" and status.load_balancer is not None:
        # "Proxy" wants the packets to pass the balancer (KEP-1860).
        yield from (item.ip for item in status.load_balancer.ingress if item.ip_mode != "Proxy")


def _sources(spec: core_v1.ServiceSpec, family: IPFamily) -> tuple[str, ...]:
    """Return the clients let in by the load balancer's addresses of a family; () for everybody."""
    networks = set()
    for text in spec.load_balancer_source_ranges:
        try:
            networks.add(family.network(text.strip(), strict=False))
        except ValueError:
            # Of the other family: not for these addresses.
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
    """The desired rules of all Services. If two have the same frontend, the first by namespace and name gets it."""

    def __init__(self) -> None:
        self._services: dict[Key, Rules] = {}
        self._claims: dict[Frontend, list[Key]] = {}

    def put(self, service: Key, rules: Rules) -> set[Frontend]:
        """Replace a Service's rules ({}: it is gone) and return the frontends this may change."""
        old = self._services.pop(service, {})
        if rules:
            self._services[service] = rules
        for frontend in old.keys() - rules.keys():
            claims = self._claims[frontend]
            claims.remove(service)
            if not claims:
                del self._claims[frontend]
        for frontend in rules.keys() - old.keys():
            claims = self._claims.setdefault(frontend, [])
            claims.append(service)
            claims.sort()
        return {
            frontend for frontend in old.keys() | rules.keys() if old.get(frontend) != rules.get(frontend)
        }

    def get(self, frontend: Frontend) -> ForwardingRule | None:
        """Return the desired rule of a frontend."""
        claims = self._claims.get(frontend)
        return self._services[claims[0]][frontend] if claims else None

    def owner_of(self, destination: Frontend) -> Key | None:
        """Return the Service that a connection goes to: by that address, or else by a node port."""
        family = IPFamily.IPV6 if ":" in destination.address else IPFamily.IPV4
        claims = self._claims.get(destination) or self._claims.get(
            destination._replace(address=family.any_address)
        )
        return claims[0] if claims else None

    def all(self) -> dict[Frontend, ForwardingRule]:
        """Return all desired rules."""
        return {frontend: self._services[claims[0]][frontend] for frontend, claims in self._claims.items()}

    def services(self) -> Collection[Key]:
        """Return the Services that have rules."""
        return self._services.keys()


@dataclass(frozen=True, slots=True)
class RuleChange:
    """The difference between programmed and desired rules."""

    put: Rules
    drop: Collection[Frontend]

    def __bool__(self) -> bool:
        return bool(self.put or self.drop)


def plan_change(programmed: Rules, requested: DesiredRules, frontends: Iterable[Frontend]) -> RuleChange:
    """Return the change that those frontends need."""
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
