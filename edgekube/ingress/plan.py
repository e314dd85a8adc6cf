"""Routing table of the ingress proxy, from Ingresses, Services, EndpointSlices and Secrets. Pure."""

import base64
import binascii
import re
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from hashlib import blake2b

from edgekube.api.helpers.annotations import INGRESS_CLASS_ANNOTATION
from edgekube.api.resource import Key, key_of
from edgekube.api.types import core_v1, discovery_v1, networking_v1
from edgekube.ingress.annotations import BackendSettings, for_port, read_annotations
from edgekube.ingress.certificates import CertificateProblem
from edgekube.lib.net.hosts import url_host

CONTROLLER = "edgekube.io/ingress"
DEFAULT_CLASS = "ingressclass.kubernetes.io/is-default-class"
K3S_CLASS = "traefik"
"""Served, too, unless there is such a class."""
ANY = ""
"""The site of hosts nobody named."""
_PATH = re.compile(r"/[A-Za-z0-9._~!$&()*+,;=:@%/-]{0,1023}")
_EXACT = 0
_PREFIX = 1
LONGEST_NAME = 200


@dataclass(frozen=True, slots=True, order=True)
class Route:
    """One path of a site; routes sort as they are asked: exact before prefix, the longest first."""

    kind: int
    shortness: int
    path: str
    backend: str

    @property
    def exact(self) -> bool:
        """Whether the path must be the very same; else its elements must begin so."""
        return self.kind == _EXACT


@dataclass(frozen=True, slots=True)
class VirtualHost:
    """Routes of a host name, a wildcard (`*.example.com`) or ANY; `redirect`: HTTP redirects to HTTPS."""

    host: str
    routes: tuple[Route, ...]
    redirect: bool = False


@dataclass(frozen=True, slots=True)
class IngressProblem:
    """An error in an Ingress, for an event."""

    ingress: Key
    reason: str
    message: str


@dataclass(frozen=True, slots=True)
class RoutingTable:
    """Everything that the proxy is configured with."""

    virtual_hosts: tuple[VirtualHost, ...] = ()
    default: str = ""
    """The backend of what no route takes; "": 404."""
    backends: Mapping[str, tuple[str, ...]] = field(default_factory=dict)
    """Name → `address:port` of its servers."""
    certificates: Mapping[str, tuple[bytes, tuple[str, ...]]] = field(default_factory=dict)
    """Name → PEM with key, and the hosts it is for (none: those without one; the first such counts)."""
    problems: tuple[IngressProblem, ...] = ()
    settings: Mapping[str, BackendSettings] = field(default_factory=dict)
    """By backend."""


@dataclass(frozen=True, slots=True)
class IngressInputs:
    """Objects that the routing table depends on."""

    ingresses: Iterable[networking_v1.Ingress] = ()
    classes: Iterable[networking_v1.IngressClass] = ()
    services: Mapping[Key, core_v1.Service] = field(default_factory=dict)
    slices: Mapping[Key, Sequence[discovery_v1.EndpointSlice]] = field(default_factory=dict)
    """By Service."""
    secrets: Mapping[Key, core_v1.Secret] = field(default_factory=dict)
    """Of type kubernetes.io/tls."""
    certificate_problems: Mapping[Key, CertificateProblem] = field(default_factory=dict)
    """By Secret."""
    external_names: Mapping[str, str] = field(default_factory=dict)
    """The address of each externalName that has one which may be used."""
    default_certificate: bytes = b""
    """PEM with key, for when Ingresses ask for TLS and none has a certificate."""


def is_for_this_controller(
    ingress: networking_v1.Ingress, classes: Iterable[networking_v1.IngressClass]
) -> bool:
    """Tell whether an Ingress is for this controller: by its class, or the default class."""
    mine = [item for item in classes if item.spec.controller == CONTROLLER]
    name = ingress.spec.ingress_class_name or ingress.metadata.annotations.get(INGRESS_CLASS_ANNOTATION)
    if name == K3S_CLASS and all(item.metadata.name != name for item in classes):
        return bool(mine)
    if name:
        return any(item.metadata.name == name for item in mine)
    return any(item.metadata.annotations.get(DEFAULT_CLASS) == "true" for item in mine)


def plan(world: IngressInputs) -> RoutingTable:
    """Return the table; of two Ingresses that claim one path the older wins, as Kubernetes advises."""
    maker = _Maker(world)
    for ingress in ingresses_to_serve(world):
        maker.take(ingress)
    return maker.table()


def ingresses_to_serve(world: IngressInputs) -> Sequence[networking_v1.Ingress]:
    """Return the Ingresses of this controller, the oldest first."""
    chosen = [item for item in world.ingresses if is_for_this_controller(item, world.classes)]
    return sorted(chosen, key=lambda item: (item.metadata.creation_timestamp or "", key_of(item)))


class _Maker:
    def __init__(self, world: IngressInputs) -> None:
        self._world = world
        self._routes: dict[str, dict[tuple[int, str], Route]] = {}
        self._redirects: set[str] = set()
        self._default = ""
        self._settings: dict[str, BackendSettings] = {}
        self._asked = read_annotations({})
        """Of the Ingress that is being taken."""
        self._wants_tls = False
        self._backends: dict[str, tuple[str, ...]] = {}
        self._certificates: dict[str, tuple[bytes, tuple[str, ...]]] = {}
        self._certified: dict[str, Key] = {}
        """Whose certificate a host has."""
        self._complaints: list[IngressProblem] = []

    def take(self, ingress: networking_v1.Ingress) -> None:
        """Add what one Ingress says."""
        self._asked = asked = read_annotations(ingress.metadata.annotations)
        self._wants_tls |= asked.tls or bool(ingress.spec.tls)
        for problem in asked.problems:
            self._complain(ingress, "BadAnnotation", problem)
        if asked.redirect and asked.tls:
            self._redirects |= {rule.host for rule in ingress.spec.rules if rule.host not in self._routes}
        if ingress.spec.default_backend is not None and not self._default:
            self._default = self._backend(ingress, ingress.spec.default_backend)
        for rule in ingress.spec.rules:
            routes = self._routes.setdefault(rule.host, {})
            for item in rule.http.paths if rule.http is not None else ():
                self._route(ingress, routes, item)
        for entry in ingress.spec.tls:
            self._certificate(ingress, entry)
            if asked.redirect:
                self._redirects |= set(entry.hosts)

    def table(self) -> RoutingTable:
        """Return all that was taken."""
        sites = tuple(
            VirtualHost(host, tuple(sorted(routes.values())), host in self._redirects)
            for host, routes in sorted(self._routes.items(), key=lambda pair: _rank(pair[0]))
        )
        if self._wants_tls and not self._certificates and self._world.default_certificate:
            self._certificates["default"] = (self._world.default_certificate, ())
        return RoutingTable(
            sites, self._default, self._backends, self._certificates, tuple(self._complaints), self._settings
        )

    def _route(
        self,
        ingress: networking_v1.Ingress,
        routes: dict[tuple[int, str], Route],
        item: networking_v1.HTTPIngressPath,
    ) -> None:
        path = item.path or "/"
        if not _PATH.fullmatch(path):
            self._complain(
                ingress,
                "BadPath",
                f"path {path[:100]!r} is longer than 1024 or holds characters that are not served",
            )
            return
        kind = _EXACT if item.path_type == "Exact" else _PREFIX
        if kind == _PREFIX:
            path = path.rstrip("/") or "/"
        if (kind, path) not in routes:
            routes[kind, path] = Route(kind, -len(path), path, self._backend(ingress, item.backend))
        else:
            self._complain(
                ingress,
                "PathTaken",
                f"path {path} of that host is served by an earlier rule or an older Ingress",
            )
        if "*" in path or "(" in path:
            self._complain(ingress, "BadPath", f"path {path} is taken literally: patterns are not supported")

    def _backend(self, ingress: networking_v1.Ingress, desired: networking_v1.IngressBackend) -> str:
        """Return the name of a backend, made if need be; one that leads nowhere answers 503."""
        if desired.service is None or desired.service.port is None:
            self._complain(ingress, "BadBackend", "resource backends are not supported")
            return "nowhere"
        if self._asked.closed:
            return "nowhere"
        namespace = ingress.metadata.namespace
        service = desired.service.name
        port = desired.service.port
        name = f"{namespace}_{service}_{port.name or port.number}"
        if self._asked.backend != BackendSettings():
            name += f"_{ingress.metadata.name}"
        self._backends[name] = self._servers(ingress, Key(namespace, service), port, backend=name)
        return name

    def _servers(
        self,
        ingress: networking_v1.Ingress,
        key: Key,
        desired: networking_v1.ServiceBackendPort,
        *,
        backend: str,
    ) -> tuple[str, ...]:
        service = self._world.services.get(key)
        if service is None:
            self._complain(ingress, "BadBackend", f"Service {key} does not exist")
            return ()
        ports = [
            p
            for p in service.spec.ports
            if (p.name == desired.name if desired.name else p.port == desired.number)
        ]
        external = service.spec.external_name if service.spec.type == "ExternalName" else ""
        if external and not ports and desired.number:
            ports = [core_v1.ServicePort(port=desired.number)]
        if not ports:
            self._complain(
                ingress, "BadBackend", f"Service {key} has no port {desired.name or desired.number}"
            )
            return ()
        self._settings[backend] = for_port(self._asked.backend, service, port=ports[0])
        if external:
            address = self._world.external_names.get(external)
            target = ports[0].target_port
            if address is None:
                self._complain(
                    ingress, "BadBackend", f"Service {key}: {external} has no address outside the cluster"
                )
                return ()
            number = target if isinstance(target, int) and target else ports[0].port
            return (f"{url_host(address)}:{number}",)
        slices = self._world.slices.get(key, ())
        # One family is enough: those of the other are the same pods.
        return _reached(slices, "IPv4", ports[0].name) or _reached(slices, "IPv6", ports[0].name)

    def _certificate(self, ingress: networking_v1.Ingress, entry: networking_v1.IngressTLS) -> None:
        if not entry.secret_name:
            return
        key = Key(ingress.metadata.namespace, entry.secret_name)
        secret = self._world.secrets.get(key)
        if secret is None:
            self._complain(
                ingress,
                "BadSecret",
                f"there is no Secret {key} of type kubernetes.io/tls: its hosts have no certificate",
            )
            return
        parts = certificate_parts(secret)
        if not all(parts):
            self._complain(ingress, "BadSecret", f"Secret {key} has no tls.crt or no tls.key")
            return
        problem = self._world.certificate_problems.get(key)
        if problem is not None:
            self._complain(ingress, "BadCertificate", f"Secret {key}: {problem.message}")
            if not problem.usable:
                return
        # Without hosts the Ingress' own are meant; without those, too, all that have no other certificate.
        wanted = entry.hosts or tuple(rule.host for rule in ingress.spec.rules if rule.host)
        hosts = [host for host in wanted if self._claims(ingress, host, key)]
        if wanted and not hosts:
            return
        name = certificate_name(key)
        merged = tuple(dict.fromkeys((*self._certificates.get(name, (b"", ()))[1], *hosts)))
        self._certificates[name] = (b"\n".join(parts) + b"\n", merged)

    def _claims(self, ingress: networking_v1.Ingress, host: str, secret: Key) -> bool:
        """Tell whether a host gets this certificate: the oldest Ingress' counts, or anybody could replace it."""
        owner = self._certified.setdefault(host, secret)
        if owner != secret:
            # Not which one: it may be of another namespace.
            self._complain(ingress, "HostTaken", f"{host} has the certificate that an older Ingress names")
        return owner == secret

    def _complain(self, ingress: networking_v1.Ingress, reason: str, message: str) -> None:
        self._complaints.append(IngressProblem(key_of(ingress), reason, message))


def certificate_name(secret: Key) -> str:
    """Return the name of a Secret's certificate in a table, short enough for a file's."""
    name = f"{secret.namespace}_{secret.name}"
    return (
        name
        if len(name) <= LONGEST_NAME
        else f"{name[:LONGEST_NAME]}-{blake2b(name.encode(), digest_size=8).hexdigest()}"
    )


def certificate_parts(secret: core_v1.Secret) -> tuple[bytes, bytes]:
    """Return the certificate chain and the key of a TLS Secret; b"" for what it lacks."""
    try:
        certificate, key = (
            base64.b64decode(secret.data.get(name, "")).strip() for name in ("tls.crt", "tls.key")
        )
    except binascii.Error:
        return b"", b""
    return certificate, key


def _reached(slices: Iterable[discovery_v1.EndpointSlice], family: str, port_name: str) -> tuple[str, ...]:
    """Return the ready endpoints of a family, as HAProxy writes them."""
    shown = "[{}]:{}" if family == "IPv6" else "{}:{}"
    found = {
        shown.format(address, port.port)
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
    """Sort exact hosts first, then wildcards, the longest first, then ANY."""
    return (2 if host == ANY else 1 if host.startswith("*.") else 0, -len(host), host)
