"""
The table as HAProxy's configuration (HAProxy 2.4 or newer, configuration.txt).

Hosts come from validated names and paths from a safe alphabet, so nothing in it can end a word.
"""

from collections.abc import Collection, Iterator
from dataclasses import dataclass, replace
from pathlib import Path

from edgekube.ingress.annotations import BackendSettings
from edgekube.ingress.guards import path_condition, share_rules, share_tables, spelling_rules
from edgekube.ingress.plan import ANY, RoutingTable, VirtualHost

CLIENT_ADDRESS_HEADERS = (
    "Forwarded",
    "X-Real-IP",
    "X-Client-IP",
    "Client-IP",
    "True-Client-IP",
    "CF-Connecting-IP",
    "Fastly-Client-IP",
    "X-Cluster-Client-IP",
    "X-Original-Forwarded-For",
    "X-Original-Host",
    "X-Original-URL",
    "X-Rewrite-URL",
    "X-Envoy-External-Address",
    "Proxy",
)
"""Headers besides X-Forwarded-* by which proxies tell who asks, for what (RFC 7239; httpoxy for the last)."""
_FORGED_HEADERS = "|".join(("X-Forwarded-.*", *CLIENT_ADDRESS_HEADERS)).lower().replace("-", "[^a-z0-9]")
"""CGI, PHP and WSGI do not tell X_Real_IP from X-Real-IP."""
_HOST = r"^([A-Za-z0-9._-]*|\[[A-Za-z0-9:.%]+\])(:[0-9]*)?$"
MAX_HOPS = 5


_TLS = " ssl verify none sni var(txn.host)"
SERVER_OPTIONS = {"HTTPS": _TLS, "GRPC": " proto h2", "GRPCS": f"{_TLS} alpn h2"}
"""By protocol. Apps' own certificates are self-signed: like ingress-nginx, the proxy does not verify them."""
NOBODY = 65534
NO_HOST = "!none.invalid"
"""A filter that matches no host; without any HAProxy goes by the names in the certificate."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ProxyOptions:
    """Where it listens and keeps its files."""

    directory: Path
    http: str = "*:80"
    https: str = "*:443"
    ipv6: bool = False
    """Whether `*` means IPv6 addresses, too."""
    connections: int = 2000
    """At once; each takes some 33 KB at most."""
    unprivileged: bool = False
    """Whether workers give up root."""
    generation: int = 0
    """Counts configurations; a worker tells which one it was started with."""


def render(table: RoutingTable, options: ProxyOptions) -> str:
    """Return haproxy.cfg."""
    lines = [*_global(options), *_frontend(table, options)]
    for name, servers in sorted(table.backends.items()):
        lines += ["", f"backend {name}", "  balance roundrobin"]
        lines += _backend(table.settings.get(name, BackendSettings()))
        lines += [f"  server {_server(table, name, address=address)}" for address in servers]
    lines += ["", "backend nowhere", *share_tables(options.connections)]
    return "\n".join(lines) + "\n"


def servers_of(table: RoutingTable) -> dict[str, str]:
    """Return address and options of all servers, by `backend/server`."""
    lines = (
        f"{name}/{_server(table, name, address=each)}"
        for name, servers in table.backends.items()
        for each in servers
    )
    return dict(line.split(" ", 1) for line in lines)


def server_commands(old: RoutingTable, new: RoutingTable, *, draining: Collection[str]) -> list[str] | None:
    """Return the admin commands that lead from one table to the other; None if more than servers differ."""
    if (
        old.backends.keys() != new.backends.keys()
        or replace(old, backends=new.backends, problems=new.problems) != new
    ):
        return None
    had = servers_of(old)
    has = servers_of(new)
    return [
        *(f"add server {name} {has[name]}" for name in has if name not in had and name not in draining),
        *(f"enable server {name}" for name in has if name not in had),
        *(f"disable server {name}" for name in had if name not in has),
    ]


def _server(table: RoutingTable, backend: str, *, address: str) -> str:
    options = SERVER_OPTIONS.get(table.settings.get(backend, BackendSettings()).protocol, "")
    return f"s{address.replace('[', '').replace(']', '')} {address}{options}"


def _backend(settings: BackendSettings) -> Iterator[str]:
    lines = {
        "timeout connect {}s": settings.connect_seconds,
        "timeout server {}s": settings.server_seconds,
        "timeout tunnel {}s": settings.tunnel_seconds,
        "http-request deny unless {{ src {} }}": " ".join(settings.allowed),
        "http-request deny if {{ src {} }}": " ".join(settings.denied),
        "http-request deny deny_status 413 if {{ req.hdr_val(content-length) gt {} }}": settings.body_bytes,
    }
    return (f"  {line.format(value)}" for line, value in lines.items() if value)


def certificate_list(table: RoutingTable, options: ProxyOptions) -> str:
    """
    Return the crt-list: which certificate is for which hosts.

    The first one is for hosts that no line names. One without hosts is for nothing else, whatever names are in it.
    """
    folder = options.directory / "certificates"
    for_others = [(name, (NO_HOST,)) for name, (_, hosts) in table.certificates.items() if not hosts]
    named = sorted((name, hosts) for name, (_, hosts) in table.certificates.items() if hosts)
    entries = (f"{folder / name}.pem {' '.join(hosts)}" for name, hosts in (*for_others, *named))
    return "\n".join(entries) + "\n"


def _global(options: ProxyOptions) -> Iterator[str]:
    yield from (
        "global",
        "  log stderr format raw daemon notice",
        f"  maxconn {options.connections}",
        f"  description {options.generation}",
        *((f"  uid {NOBODY}", f"  gid {NOBODY}") if options.unprivileged else ()),
        f"  stats socket {options.directory / 'admin.sock'} mode 600 level admin expose-fd listeners",
        "  ssl-default-bind-options ssl-min-ver TLSv1.2 no-tls-tickets",
        "  tune.ssl.default-dh-param 2048",
        "",
        "defaults",
        "  mode http",
        "  log global",
        "  option dontlognull",
        "  option redispatch",
        "  retries 2",
        "  timeout http-request 10s",
        "  timeout http-keep-alive 60s",
        "  timeout connect 5s",
        "  timeout client 60s",
        # Traefik, which manifests for k3s are written for, has no limit: event streams and long polls rely on it.
        "  timeout server 1h",
        "  timeout tunnel 24h",
        "  timeout client-fin 30s",
        "  option tcpka",
    )


def _frontend(table: RoutingTable, options: ProxyOptions) -> Iterator[str]:
    yield from ("", "frontend web", f"  bind {_place(options.http, options)}")
    if table.certificates:
        yield f"  bind {_place(options.https, options)} ssl crt-list {options.directory / 'certificates.list'} alpn h2,http/1.1"
    yield from (
        *share_rules(options.connections),
        # Of "a,b" or "a:@b" the proxy would read one name, and the app the other.
        f"  http-request deny deny_status 400 if {{ req.fhdr(host) -m found }} !{{ req.fhdr(host) -m reg '{_HOST}' }}",
        # A proxy in front of the app would drop our headers that are named there (RFC 9110, 7.6.1).
        f"  http-request deny deny_status 400 if {{ req.hdr(connection) -i -m reg '^({_FORGED_HEADERS})$' }}",
        # What follows an upgrade to HTTP/2 would pass no rule.
        "  http-request del-header Upgrade if { req.hdr(upgrade) -i -m beg h2 }",
        # Apps believe these headers, so none of a client's own gets through.
        f"  http-request del-header '^({_FORGED_HEADERS})$' -m reg",
        # An ExternalName may lead back here: one request would take all connections (RFC 8586).
        f"  http-request return status 508 if {{ req.hdr_cnt(CDN-Loop) ge {MAX_HOPS} }}",
        "  http-request add-header CDN-Loop edgekube",
        "  http-request set-header X-Forwarded-For %[src]",
        "  http-request set-header X-Real-IP %[src]",
        "  http-request set-header X-Forwarded-Port %[dst_port]",
        "  http-request set-header X-Forwarded-Proto https if { ssl_fc }",
        "  http-request set-header X-Forwarded-Proto http if !{ ssl_fc }",
        "  http-request set-header X-Forwarded-Host %[req.hdr(host)]",
        "  http-request set-var(txn.host) req.hdr(host),field(1,:),rtrim(.),lower",
    )
    for number, site in enumerate(table.virtual_hosts):
        yield f"  http-request set-var(txn.site) int({number}){_when(site)}"
    for number, site in enumerate(table.virtual_hosts):
        yield from spelling_rules(table, site, number=number)
        if site.redirect:
            yield f"  http-request redirect scheme https code 308 if !{{ ssl_fc }} {{ var(txn.site) -m int {number} }}"
    for number, site in enumerate(table.virtual_hosts):
        for route in site.routes:
            yield f"  use_backend {route.backend} if {{ var(txn.site) -m int {number} }} {path_condition(route)}"
    if table.default:
        yield f"  default_backend {table.default}"
    else:
        yield "  default_backend lost"
        yield from (
            "",
            "backend lost",
            "  http-request return status 404 content-type text/plain string '404 page not found'",
        )


def _place(address: str, options: ProxyOptions) -> str:
    host, _, port = address.rpartition(":")
    return f":::{port} v4v6" if options.ipv6 and host in {"", "*"} else address


def _when(site: VirtualHost) -> str:
    """Return the condition under which a request is for a site none before it took."""
    free = " if !{ var(txn.site) -m found }"
    if site.host == ANY:
        return free
    if site.host.startswith("*."):
        rest = site.host[1:].replace(".", "\\\\.")
        return f"{free} {{ var(txn.host) -m reg ^[^.]+{rest}$ }}"
    return f"{free} {{ var(txn.host) -m str {site.host.lower()} }}"
