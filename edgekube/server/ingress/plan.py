"""Builds the proxy's routing table from Ingresses, Services, EndpointSlices and Secrets.

The functions in this module do no I/O.
"""

import base64
import binascii
import re
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from hashlib import blake2b

from edgekube.api.edge.ingress_hosts import ANY, SHARE_ANNOTATION, HostOwners, claimed_hosts, wildcard_of
from edgekube.api.helpers.annotations import INGRESS_CLASS_ANNOTATION
from edgekube.api.helpers.default_classes import DEFAULT_INGRESS_CLASS, newest_default
from edgekube.api.resource import Key, key_of
from edgekube.api.types import core_v1, discovery_v1, networking_v1
from edgekube.client.control.events import subject_of
from edgekube.lib.net.hosts import url_host
from edgekube.lib.problems import Problem, Subject
from edgekube.server.ingress.annotations import BackendSettings, for_port, read_annotations
from edgekube.server.ingress.certificates import STILL_SERVED
from edgekube.server.ingress.host_certificates import CertificateOffer, plan_certificates

CONTROLLER = "edgekube.io/ingress"
DEFAULT_CLASS = DEFAULT_INGRESS_CLASS[0]
EXTERNAL_NAMES_ANNOTATION = "edgekube.io/allow-external-names"
"""The IngressClass annotation that lists the namespaces with ExternalName backends, or "*" for all."""
K3S_CLASS = "traefik"
"""The default class of k3s. Its Ingresses are also served, unless an IngressClass with this name exists."""
ACME_CHALLENGES = "/.well-known/acme-challenge/"
"""The paths that a CA requests over plain HTTP before it issues a certificate (RFC 8555, section 8.3)."""
_PATH = re.compile(r"/[A-Za-z0-9._~!$&()*+,;=:@%/-]{0,1023}")
_EXACT = 0
_PREFIX = 1
MAX_NAME_LENGTH = 200
MAX_HOSTS_IN_EVENT = 3
MAX_SERVERS_PER_NAMESPACE = 10_000
"""The limit on the backend servers of a namespace. A pod counts once for each backend that uses it."""


@dataclass(frozen=True, slots=True, order=True)
class Route:
    """One path of a virtual host, with its backend.

    Routes sort in matching order. Exact paths come before prefixes, and longer paths come before shorter
    ones.
    """

    kind: int
    negative_length: int
    path: str
    backend: str
    redirect: bool | None = None
    """Whether HTTP requests are redirected to HTTPS. None selects the setting of the virtual host."""

    @property
    def exact(self) -> bool:
        """Whether the path must match exactly. Otherwise, it matches as a prefix of whole path segments."""
        return self.kind == _EXACT


@dataclass(frozen=True, slots=True)
class VirtualHost:
    """The Ingress routes of one host.

    `host` is a host name, a wildcard such as `*.example.com`, or the constant ANY for all hosts. If
    `redirect` is true, HTTP requests are redirected to HTTPS, unless their route has its own setting.
    """

    host: str
    routes: tuple[Route, ...]
    redirect: bool = False


@dataclass(frozen=True, slots=True)
class RoutingTable:
    """The virtual hosts, backends and certificates that the proxy is configured with."""

    virtual_hosts: tuple[VirtualHost, ...] = ()
    backends: Mapping[str, tuple[str, ...]] = field(default_factory=dict)
    """The `address:port` of each backend's servers, by backend name."""
    certificates: Mapping[str, tuple[bytes, tuple[str, ...]]] = field(default_factory=dict)
    """The PEM chain with its key, and the hosts that use it, by certificate name.

    The first certificate without hosts is the default for hosts that have no certificate.
    """
    problems: tuple[Problem, ...] = ()
    settings: Mapping[str, BackendSettings] = field(default_factory=dict)
    """The settings of each backend, by backend name."""
    users: Mapping[str, Mapping[Subject, str]] = field(default_factory=dict, compare=False)
    """The Ingresses that use each backend, with the name of its Service."""


@dataclass(frozen=True, slots=True)
class IngressInputs:
    """The API objects and lookup results from which the routing table is built."""

    ingresses: Iterable[networking_v1.Ingress] = ()
    classes: Iterable[networking_v1.IngressClass] = ()
    services: Mapping[Key, core_v1.Service] = field(default_factory=dict)
    slices: Mapping[Key, Sequence[discovery_v1.EndpointSlice]] = field(default_factory=dict)
    """The EndpointSlices of each Service, by the key of the Service."""
    secrets: Mapping[Key, core_v1.Secret] = field(default_factory=dict)
    """The Secrets of type kubernetes.io/tls."""
    certificate_problems: Mapping[Key, Problem] = field(default_factory=dict)
    """The problem of each faulty certificate, by the key of its Secret."""
    external_names: Mapping[str, str] = field(default_factory=dict)
    """The IP address of each externalName that resolved to an allowed address."""
    default_certificate: bytes = b""
    """The PEM certificate and key for the hosts that have none, if any Ingress requests TLS."""


def class_name(ingress: networking_v1.Ingress) -> str:
    """Return the class that an Ingress names, or "" if it uses the default class."""
    return ingress.spec.ingress_class_name or ingress.metadata.annotations.get(INGRESS_CLASS_ANNOTATION, "")


def allows_external_names(namespace: str, classes: Iterable[networking_v1.IngressClass]) -> bool:
    """Return whether the Ingresses of a namespace may use ExternalName Services.

    The proxy connects from its node's address, which NetworkPolicies and firewalls trust (CVE-2021-25740).
    """
    return any(
        name.strip() in {namespace, "*"}
        for each in classes
        if each.spec.controller == CONTROLLER
        for name in each.metadata.annotations.get(EXTERNAL_NAMES_ANNOTATION, "").split(",")
    )


def backends_of(ingress: networking_v1.Ingress) -> Iterator[networking_v1.IngressServiceBackend]:
    """Yield the Services and ports to which an Ingress routes requests."""
    paths = (path for rule in ingress.spec.rules if rule.http for path in rule.http.paths)
    for backend in (ingress.spec.default_backend, *(path.backend for path in paths)):
        if backend and backend.service:
            yield backend.service


def published_entries(ingress: networking_v1.Ingress) -> Sequence[networking_v1.IngressLoadBalancerIngress]:
    """Return the addresses in the status of an Ingress."""
    return ingress.status.load_balancer.ingress if ingress.status.load_balancer else ()


def is_for_this_controller(
    ingress: networking_v1.Ingress, classes: Iterable[networking_v1.IngressClass]
) -> bool:
    """Return whether an Ingress belongs to this controller, by its class or the default class."""
    own_classes = [item for item in classes if item.spec.controller == CONTROLLER]
    name = class_name(ingress)
    if name == K3S_CLASS and all(item.metadata.name != name for item in classes):
        return bool(own_classes)
    if name:
        return any(item.metadata.name == name for item in own_classes)
    return newest_default(classes, DEFAULT_INGRESS_CLASS) in own_classes


def plan(inputs: IngressInputs) -> RoutingTable:
    """Build the proxy's routing table from the Ingresses that this ingress controller serves.

    Each host belongs to one namespace (see `api.edge.ingress_hosts`). If two Ingresses that may use a host
    claim the same path, the older Ingress wins, as Kubernetes recommends.
    """
    return Planner(inputs).plan(inputs.ingresses)


class Planner:
    """Builds routing tables for subsets of the Ingresses, and computes the parts that they share once."""

    def __init__(self, inputs: IngressInputs) -> None:
        self.inputs = inputs
        self.owners = HostOwners(inputs.ingresses)
        self._endpoints: dict[tuple[Key, str], tuple[str, ...]] = {}
        self._pems: dict[Key, bytes] = {}

    def plan(self, selected: Iterable[networking_v1.Ingress]) -> RoutingTable:
        """Build the routing table of the selected Ingresses. The others still own their hosts."""
        builder = _TableBuilder(self)
        for ingress in ingresses_to_serve(replace(self.inputs, ingresses=selected)):
            builder.add_ingress(ingress)
        return builder.table()

    def endpoints_of(self, service: Key, port_name: str) -> tuple[str, ...]:
        """Return the ready endpoints of a Service port."""
        if (service, port_name) not in self._endpoints:
            slices = self.inputs.slices.get(service, ())
            # One IP family is enough, because the endpoints of the other family are the same pods.
            ipv4 = _ready_endpoints(slices, "IPv4", port_name)
            self._endpoints[service, port_name] = ipv4 or _ready_endpoints(slices, "IPv6", port_name)
        return self._endpoints[service, port_name]

    def pem_of(self, secret: Key) -> bytes:
        """Return the certificate chain and the key of a TLS Secret, or b"" if one of them is missing."""
        if secret not in self._pems:
            parts = certificate_parts(self.inputs.secrets[secret])
            self._pems[secret] = b"\n".join(parts) + b"\n" if all(parts) else b""
        return self._pems[secret]


def ingresses_to_serve(inputs: IngressInputs) -> Sequence[networking_v1.Ingress]:
    """Return the Ingresses that this ingress controller must serve, starting with the oldest."""
    chosen = [item for item in inputs.ingresses if is_for_this_controller(item, inputs.classes)]
    return sorted(chosen, key=lambda item: (item.metadata.creation_timestamp or "", key_of(item)))


class _TableBuilder:
    def __init__(self, planner: Planner) -> None:
        self._planner = planner
        self._inputs = planner.inputs
        self._routes: dict[str, dict[tuple[int, str], Route]] = {}
        self._redirects: set[str] = set()
        self._owners = planner.owners
        self._defaults: dict[str, Route] = {}
        """The default backend of each host whose rule is in an Ingress with a default backend."""
        self._namespace_defaults: dict[str, Route] = {}
        """The default backend of each namespace, for its other hosts."""
        self._settings: dict[str, BackendSettings] = {}
        self._annotations = read_annotations({})
        """The annotations of the Ingress that is currently being added."""
        self._needs_tls = False
        self._backends: dict[str, tuple[str, ...]] = {}
        self._users: dict[str, dict[Subject, str]] = {}
        self._server_counts: Counter[str] = Counter()
        """The number of backend servers of each namespace."""
        self._offers: dict[tuple[str, str], CertificateOffer] = {}
        """The first offer for each host and namespace. Later offers have no effect."""
        self._secret_by_host: dict[str, Key] = {}
        """The Secret that provides the certificate of each host."""
        self._problems: dict[tuple[Key, str], Problem] = {}
        """The problems in the order in which they were found, without duplicates."""

    def add_ingress(self, ingress: networking_v1.Ingress) -> None:
        """Add the routes and certificates of one Ingress."""
        self._annotations = annotations = read_annotations(ingress.metadata.annotations)
        self._needs_tls |= annotations.tls or annotations.forces_redirect or bool(ingress.spec.tls)
        for name, message in annotations.problems.items():
            if name in annotations.closed:
                self._add_problem(ingress, "BadAnnotation", message, annotation=name)
            else:
                self._add_problem(ingress, "UnsupportedAnnotation", message, annotation=name)
        hosts = self._allowed_hosts(ingress)
        rules = [rule for rule in ingress.spec.rules if rule.host in hosts]
        if annotations.redirect:
            self._redirects |= _hosts_with_tls(ingress, hosts)
            if annotations.tls:
                self._redirects |= {rule.host for rule in rules if rule.host not in self._routes}
        if ingress.spec.default_backend is not None:
            backend = self._backend(ingress, ingress.spec.default_backend)
            default = Route(_PREFIX, -1, "/", backend, self._redirect_of("/"))
            self._namespace_defaults.setdefault(ingress.metadata.namespace, default)
            self._defaults = dict.fromkeys(hosts, default) | self._defaults
            if ANY in hosts:
                self._routes.setdefault(ANY, {})
        for rule in rules:
            routes = self._routes.setdefault(rule.host, {})
            for item in rule.http.paths if rule.http is not None else ():
                self._route(ingress, routes, item)
        for entry in ingress.spec.tls:
            self._certificate(ingress, entry)

    def table(self) -> RoutingTable:
        """Return the routing table for all Ingresses that were added."""
        hosts = sorted(self._routes, key=_rank)
        built_in = self._inputs.default_certificate if self._needs_tls else b""
        wildcards = self._redirects - {ANY}
        redirects = self._redirects | {host for host in hosts if wildcard_of(host) in wildcards}
        return RoutingTable(
            tuple(VirtualHost(host, self._routes_of(host), host in redirects) for host in hosts),
            self._backends,
            plan_certificates(tuple(self._offers.values()), hosts, owners=self._owners, built_in=built_in),
            tuple(self._problems.values()),
            self._settings,
            self._users,
        )

    def _allowed_hosts(self, ingress: networking_v1.Ingress) -> set[str]:
        """Return the hosts that an Ingress may use, and report its conflicts with other namespaces.

        The messages do not name the other namespace, because the reader may not be allowed to know it.
        """
        namespace = ingress.metadata.namespace
        hosts = claimed_hosts(ingress)
        allowed = {host for host in hosts if self._owners.allows(namespace, host)}
        if taken := hosts - allowed:
            self._add_problem(
                ingress,
                "HostTaken",
                f"this Ingress is ignored for {_describe(taken)}, because another namespace claimed the same "
                f"or an overlapping host first. Use another host, or ask its owner to add {namespace} to the "
                f"annotation {SHARE_ANNOTATION}",
            )
        if contested := {host for host in allowed if (namespace, host) in self._owners.contested}:
            self._add_problem(
                ingress,
                "HostContested",
                f"an Ingress in another namespace tries to use {_describe(contested)} and is ignored. It "
                "gets the host if this namespace stops using it. An administrator can find it with: kubectl "
                "get events -A --field-selector reason=HostTaken",
            )
        return allowed

    def _routes_of(self, host: str) -> tuple[Route, ...]:
        """Return the routes of a host in matching order. A default backend becomes the route for "/"."""
        routes = self._routes[host]
        if routes and all(_is_challenge(route.path) for route in routes.values()):
            # cert-manager's temporary Ingress must not hide the wildcard rule that serves the host.
            wildcard = wildcard_of(host)
            if wildcard not in {host, ANY} and wildcard in self._routes:
                return tuple(sorted((*routes.values(), *self._routes_of(wildcard))))
        defaults = self._namespace_defaults.items()
        own_defaults = (route for namespace, route in defaults if self._owners.allows(namespace, host))
        if default := self._defaults.get(host) or next(own_defaults, None):
            routes = {(_PREFIX, "/"): default} | routes
        return tuple(sorted(routes.values()))

    def _redirect_of(self, path: str) -> bool | None:
        """Return `Route.redirect` for a path of the Ingress that is currently being added."""
        if self._annotations.redirect is False or _is_challenge(path):
            return False
        return True if self._annotations.forces_redirect else None

    def _route(
        self,
        ingress: networking_v1.Ingress,
        routes: dict[tuple[int, str], Route],
        item: networking_v1.HTTPIngressPath,
    ) -> None:
        path = item.path or "/"
        if not _PATH.fullmatch(path):
            self._add_problem(
                ingress,
                "BadPath",
                (f"path {path[:100]!r} is longer than 1024 characters or contains unsupported characters"),
            )
            return
        kind = _EXACT if item.path_type == "Exact" else _PREFIX
        if kind == _PREFIX:
            path = path.rstrip("/") or "/"
        if (kind, path) not in routes:
            backend = self._backend(ingress, item.backend)
            routes[kind, path] = Route(kind, -len(path), path, backend, self._redirect_of(path))
        else:
            self._add_problem(
                ingress,
                "PathTaken",
                f"path {path} of this host is already served by an earlier rule or an older Ingress",
            )
        if "*" in path or "(" in path:
            self._add_problem(
                ingress, "BadPath", f"path {path} is matched literally, because patterns are not supported"
            )

    def _backend(self, ingress: networking_v1.Ingress, desired: networking_v1.IngressBackend) -> str:
        """Add an Ingress backend to the routing table, and return its HAProxy backend name.

        Return "nowhere" if the backend names no Service port, if the Ingress is blocked because of its
        annotations, or if the namespace has too many backend servers. "nowhere" is a built-in backend that
        always responds with status 503.
        """
        if desired.service is None or desired.service.port is None:
            self._add_problem(
                ingress,
                "BadBackend",
                (
                    "resource backends are not supported. Set backend.service with a name and a port in "
                    "the Ingress"
                ),
            )
            return "nowhere"
        if self._annotations.closed:
            return "nowhere"
        namespace = ingress.metadata.namespace
        service = desired.service.name
        port = desired.service.port
        name = f"{namespace}_{service}_{port.name or port.number}"
        if self._annotations.backend != BackendSettings():
            name += f"_{ingress.metadata.name}"
        is_new = name not in self._backends
        if not is_new or self._server_counts[namespace] <= MAX_SERVERS_PER_NAMESPACE:
            servers = self._servers(ingress, Key(namespace, service), port, backend=name)
            self._server_counts[namespace] += len(servers) if is_new else 0
            if not is_new or self._server_counts[namespace] <= MAX_SERVERS_PER_NAMESPACE:
                self._backends[name] = servers
                self._users.setdefault(name, {})[subject_of(ingress)] = service
                return name
        self._add_problem(
            ingress,
            "BadBackend",
            f"Service {service} is not served, because the Ingresses of this namespace would have more than "
            f"{MAX_SERVERS_PER_NAMESPACE} backend servers. Use fewer Ingresses, Service ports or pods",
        )
        return "nowhere"

    def _servers(
        self,
        ingress: networking_v1.Ingress,
        key: Key,
        desired: networking_v1.ServiceBackendPort,
        *,
        backend: str,
    ) -> tuple[str, ...]:
        service = self._inputs.services.get(key)
        if service is None:
            self._add_problem(ingress, "BadBackend", f"Service {key} does not exist")
            return ()
        ports = [
            p
            for p in service.spec.ports
            if (p.name == desired.name if desired.name else p.port == desired.number)
        ]
        external = service.spec.external_name if service.spec.type == "ExternalName" else ""
        if external and not allows_external_names(key.namespace, self._inputs.classes):
            message = (
                f"Service {key} has the type ExternalName, which is refused by default. To allow it, an "
                f"administrator must add {key.namespace} to the annotation {EXTERNAL_NAMES_ANNOTATION} of "
                "the IngressClass edgekube"
            )
            self._add_problem(ingress, "BadBackend", message)
            return ()
        if external and not ports and desired.number:
            ports = [core_v1.ServicePort(port=desired.number)]
        if not ports:
            known = ", ".join(
                f"{p.port} ({p.name})" if p.name else str(p.port) for p in service.spec.ports[:10]
            )
            message = f"Service {key} has no port {desired.name or desired.number}. It has {known or 'none'}"
            self._add_problem(ingress, "BadBackend", message)
            return ()
        self._settings[backend] = for_port(self._annotations.backend, service, port=ports[0])
        if external:
            address = self._inputs.external_names.get(external)
            target = ports[0].target_port
            if address is None:
                self._add_problem(
                    ingress,
                    "NotServed",
                    (
                        f"Service {key}: the externalName {external} does not resolve to an address "
                        "outside the cluster"
                    ),
                )
                return ()
            number = target if isinstance(target, int) and target else ports[0].port
            return (f"{url_host(address)}:{number}",)
        return self._planner.endpoints_of(key, ports[0].name)

    def _certificate(self, ingress: networking_v1.Ingress, entry: networking_v1.IngressTLS) -> None:
        if not entry.secret_name:
            return
        key = Key(ingress.metadata.namespace, entry.secret_name)
        if key not in self._inputs.secrets:
            self._add_problem(
                ingress,
                "BadSecret",
                (
                    f"there is no Secret {key} of type kubernetes.io/tls, so the hosts that use it "
                    "have no certificate"
                ),
                secret=key.name,
            )
            return
        pem = self._planner.pem_of(key)
        if not pem:
            self._add_problem(
                ingress, "BadSecret", f"Secret {key} has no tls.crt or no tls.key", secret=key.name
            )
            return
        problem = self._inputs.certificate_problems.get(key)
        if problem is not None:
            self._add_problem(ingress, "BadCertificate", f"Secret {key}: {problem.message}", secret=key.name)
            if problem.variant != STILL_SERVED:
                return
        # An entry without hosts applies to the hosts of the rules. If those have none either, it becomes the
        # default.
        requested_hosts = entry.hosts or tuple(rule.host for rule in ingress.spec.rules if rule.host)
        for host in dict.fromkeys(requested_hosts or (ANY,)):
            if self._claims(ingress, host, key) and (host, key.namespace) not in self._offers:
                self._offers[host, key.namespace] = CertificateOffer(
                    host=host, namespace=key.namespace, name=certificate_name(key), pem=pem
                )

    def _claims(self, ingress: networking_v1.Ingress, host: str, secret: Key) -> bool:
        """Assign the TLS certificate in a Secret to a host, and return whether that succeeded.

        If several Ingresses may use the same host, the oldest Ingress wins. `plan_certificates` decides which
        hosts get a wildcard or default certificate.
        """
        if host == ANY or host.startswith("*"):
            return True
        if not self._owners.allows(secret.namespace, host):
            return False
        owner = self._secret_by_host.setdefault(host, secret)
        if owner != secret:
            # Do not name the older Ingress, because it may be in another namespace.
            self._add_problem(
                ingress,
                "HostTaken",
                (
                    f"{host} already uses the certificate of an older Ingress, so this Ingress's "
                    "certificate is not used for that host"
                ),
            )
        return owner == secret

    def _add_problem(self, ingress: networking_v1.Ingress, reason: str, message: str, **values: str) -> None:
        problem = Problem(subject=subject_of(ingress), reason=reason, message=message, values=values)
        self._problems[key_of(ingress), message] = problem


def _is_challenge(path: str) -> bool:
    return f"{path}/".startswith(ACME_CHALLENGES)


def _hosts_with_tls(ingress: networking_v1.Ingress, hosts: set[str]) -> set[str]:
    """Return the `hosts` that an Ingress's `spec.tls` covers. An entry without hosts covers all of them."""
    if any(not entry.hosts for entry in ingress.spec.tls):
        return hosts
    listed = {host for entry in ingress.spec.tls for host in entry.hosts}
    return {host for host in hosts if host in listed or wildcard_of(host) in listed}


def _describe(hosts: set[str]) -> str:
    names = [host or "requests that match no host" for host in sorted(hosts)[:MAX_HOSTS_IN_EVENT]]
    return ", ".join(names) + (f" and {len(hosts) - len(names)} more" if len(hosts) > len(names) else "")


def certificate_name(secret: Key) -> str:
    """Return a name for a TLS Secret's certificate that is short enough to be a file name."""
    name = f"{secret.namespace}_{secret.name}"
    return (
        name
        if len(name) <= MAX_NAME_LENGTH
        else f"{name[:MAX_NAME_LENGTH]}-{blake2b(name.encode(), digest_size=8).hexdigest()}"
    )


def certificate_parts(secret: core_v1.Secret) -> tuple[bytes, bytes]:
    """Return the certificate chain and the key of a TLS Secret. A missing part is b""."""
    try:
        certificate, key = (
            base64.b64decode(secret.data.get(name, "")).strip() for name in ("tls.crt", "tls.key")
        )
    except binascii.Error:
        return b"", b""
    return certificate, key


def _ready_endpoints(
    slices: Iterable[discovery_v1.EndpointSlice], family: str, port_name: str
) -> tuple[str, ...]:
    """Return the ready endpoints of one IP family in HAProxy's `address:port` format."""
    template = "[{}]:{}" if family == "IPv6" else "{}:{}"
    found = {
        template.format(address, port.port)
        for item in slices
        if item.address_type == family
        for port in item.ports
        if port.name == port_name and port.port
        for endpoint in item.endpoints
        if endpoint.conditions is None or endpoint.conditions.ready is not False
        for address in endpoint.addresses
    }
    return tuple(sorted(found))


def _rank(host: str) -> tuple[int, int, str]:
    """Return a sort key for the host of an Ingress rule.

    Exact host names come first, then wildcards (longest first), and then ANY, which matches all hosts.
    """
    return (2 if host == ANY else 1 if host.startswith("*.") else 0, -len(host), host)
