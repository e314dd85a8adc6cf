"""Renders a routing table as a configuration for HAProxy 2.4 or newer.

The format is described in HAProxy's configuration.txt. Host names are validated and paths use only safe
characters, so no value from an Ingress can inject configuration directives.
"""

from collections.abc import Collection, Iterator
from dataclasses import dataclass, field, replace
from http.client import HTTP_PORT, HTTPS_PORT
from pathlib import Path

from edgekube.api.edge.ingress_hosts import ANY
from edgekube.lib.net import ciphers
from edgekube.server.ingress.annotations import BackendSettings
from edgekube.server.ingress.forwarding_rules import CLIENT, IS_PLAIN_HTTP, client_rules, header_rules
from edgekube.server.ingress.plan import RoutingTable, VirtualHost
from edgekube.server.ingress.protection_rules import path_condition, share_rules, share_tables, spelling_rules

_HOST = r"^([A-Za-z0-9._-]*|\[[A-Za-z0-9:.%]+\])(:[0-9]*)?$"
MAX_HOPS = 5
BUFFER_BYTES = 36 << 10
"""The size of HAProxy's buffers, which must hold 32 KiB of headers and the headers that the proxy adds.

Login services such as Keycloak and oauth2-proxy set cookies that exceed HAProxy's default of 16 KiB.
"""
HOSTS_PER_LINE = 100
"""The number of hosts in one line of the crt-list, because HAProxy limits the length of a line."""
_CHACHA_FIRST = (
    f"  ssl-default-bind-ciphersuites {ciphers.CHACHA_FIRST_TLS13}",
    f"  ssl-default-bind-ciphers {ciphers.CHACHA_FIRST_TLS12}",
    f"  ssl-default-server-ciphersuites {ciphers.CHACHA_FIRST_TLS13}",
    f"  ssl-default-server-ciphers {ciphers.CHACHA_FIRST_TLS12}",
)


_TLS = " ssl verify none sni var(txn.host)"
SERVER_OPTIONS = {"HTTPS": _TLS, "GRPC": " proto h2", "GRPCS": f"{_TLS} alpn h2"}
"""The HAProxy server options for each backend protocol.

Backend certificates are self-signed, so the proxy does not verify them. ingress-nginx does the same.
"""
ADMIN_SOCKET = Path("sockets/admin.sock")
"""The path of the admin socket, relative to `ProxyOptions.directory`."""
FILES = Path("/proc/self/fd/0")
"""The path at which HAProxy finds `ProxyOptions.directory`, which it receives as its standard input.

HAProxy's user may be unable to enter the parent directories. A working directory would not help, because
HAProxy changes back to it by its full path.
"""
NO_HOST = "!none.invalid"
"""An SNI filter that matches no host. Without a filter, HAProxy would use the names in the certificate."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ProxyOptions:
    """The listen addresses, file directory and limits of HAProxy."""

    directory: Path
    http: str = "*:80"
    https: str = "*:443"
    ipv6: bool = False
    """Whether `*` also includes IPv6 addresses."""
    trusted_proxies: tuple[str, ...] = ()
    """The CIDRs of the proxies in front of this one, whose forwarding headers are accepted."""
    connections: int = 2000
    """The maximum number of concurrent connections. Each uses up to two buffers of BUFFER_BYTES."""
    generation: int = 0
    """The version number of the configuration. A worker reports the version that it was started with."""
    prefers_chacha: bool = field(default_factory=ciphers.lacks_aes)

    @property
    def ports(self) -> tuple[int, int]:
        """The HTTP port and the HTTPS port."""
        return int(self.http.rpartition(":")[2]), int(self.https.rpartition(":")[2])


def render(table: RoutingTable, options: ProxyOptions) -> str:
    """Return the contents of haproxy.cfg for a routing table."""
    lines = [*_global(options), *_frontend(table, options), *_redirect_backend(options)]
    for name, servers in sorted(table.backends.items()):
        lines += ["", f"backend {name}", "  balance roundrobin"]
        lines += _backend(table.settings.get(name, BackendSettings()))
        lines += [f"  server {_server(table, name, address=address)}" for address in servers]
    lines += ["", "backend nowhere", *share_tables(options.connections)]
    return "\n".join(lines) + "\n"


def servers_of(table: RoutingTable) -> dict[str, str]:
    """Return the address and options of each backend server, keyed by `backend/server`."""
    lines = (
        f"{name}/{_server(table, name, address=each)}"
        for name, servers in table.backends.items()
        for each in servers
    )
    return dict(line.split(" ", 1) for line in lines)


def server_commands(old: RoutingTable, new: RoutingTable, *, draining: Collection[str]) -> list[str] | None:
    """Return the admin socket commands that change HAProxy's backend servers from `old` to `new`.

    Args:
        old: The routing table that HAProxy currently serves.
        new: The desired routing table.
        draining: The backend servers that are disabled but not yet deleted. They only need to be enabled
            again.

    Returns:
        The commands, or None if the tables differ in more than their backend servers, which requires a
        reload.
    """
    if (
        old.backends.keys() != new.backends.keys()
        or replace(old, backends=new.backends, problems=new.problems) != new
    ):
        return None
    old_servers = servers_of(old)
    new_servers = servers_of(new)
    return [
        *(
            f"add server {name} {new_servers[name]}"
            for name in new_servers
            if name not in old_servers and name not in draining
        ),
        *(f"enable server {name}" for name in new_servers if name not in old_servers),
        *(f"disable server {name}" for name in old_servers if name not in new_servers),
    ]


def _server(table: RoutingTable, backend: str, *, address: str) -> str:
    options = SERVER_OPTIONS.get(table.settings.get(backend, BackendSettings()).protocol, "")
    return f"s{address.replace('[', '').replace(']', '')} {address}{options}"


def _backend(settings: BackendSettings) -> Iterator[str]:
    lines = {
        "timeout connect {}s": settings.connect_seconds,
        "timeout server {}s": settings.server_seconds,
        "timeout tunnel {}s": settings.tunnel_seconds,
        "http-request deny unless {{ {client} -m ip {} }}": " ".join(settings.allowed),
        "http-request deny if {{ {client} -m ip {} }}": " ".join(settings.denied),
        "http-request deny deny_status 413 if {{ req.hdr_val(content-length) gt {} }}": settings.body_bytes,
    }
    return (f"  {line.format(value, client=CLIENT)}" for line, value in lines.items() if value)


def certificate_list(table: RoutingTable) -> str:
    """Return the contents of HAProxy's crt-list file, which assigns certificates to hosts.

    The first certificate is the default for hosts that no line names. A certificate without hosts is used
    only as the default, regardless of the names that it contains.
    """
    fallback = [(name, (NO_HOST,)) for name, (_, hosts) in table.certificates.items() if not hosts]
    named = sorted(
        (name, hosts[start : start + HOSTS_PER_LINE])
        for name, (_, hosts) in table.certificates.items()
        for start in range(0, len(hosts), HOSTS_PER_LINE)
    )
    entries = (f"{FILES}/certificates/{name}.pem {' '.join(hosts)}" for name, hosts in (*fallback, *named))
    return "\n".join(entries) + "\n"


def _global(options: ProxyOptions) -> Iterator[str]:
    yield from (
        "global",
        "  log stderr format raw daemon notice",
        f"  maxconn {options.connections}",
        f"  description {options.generation}",
        f"  stats socket {FILES / ADMIN_SOCKET} mode 600 level admin expose-fd listeners",
        "  ssl-default-bind-options ssl-min-ver TLSv1.2 no-tls-tickets",
        # HAProxy itself selects ChaCha20 for a client that lists it first.
        *(_CHACHA_FIRST if options.prefers_chacha else ()),
        "  tune.ssl.default-dh-param 2048",
        f"  tune.bufsize {BUFFER_BYTES}",
        "  tune.http.maxhdr 256",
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
        # Manifests for k3s are written for Traefik, which has no limit. Event streams and long polls rely on
        # that.
        "  timeout server 1h",
        "  timeout tunnel 24h",
        "  timeout client-fin 30s",
        "  option tcpka",
    )


def _frontend(table: RoutingTable, options: ProxyOptions) -> Iterator[str]:
    yield from ("", "frontend web", *(f"  bind {each}" for each in _bind_addresses(options.http, options)))
    if table.certificates:
        for address in _bind_addresses(options.https, options):
            yield f"  bind {address} ssl crt-list {FILES}/certificates.list alpn h2,http/1.1"
    yield from (
        *share_rules(options.connections, client_rules(options.trusted_proxies)),
        # With a Host such as "a,b" or "a:@b", the proxy and the application would read different names.
        (
            f"  http-request deny deny_status 400 if {{ req.fhdr(host) -m found }} "
            f"!{{ req.fhdr(host) -m reg '{_HOST}' }}"
        ),
        # Requests after an upgrade to HTTP/2 would bypass all rules.
        "  http-request del-header Upgrade if { req.hdr(upgrade) -i -m beg h2 }",
        *header_rules(options.trusted_proxies),
        # An ExternalName may point back to this proxy. One looping request would use all connections (RFC
        # 8586).
        f"  http-request return status 508 if {{ req.hdr_cnt(CDN-Loop) ge {MAX_HOPS} }}",
        "  http-request add-header CDN-Loop edgekube",
        "  http-request set-var(txn.host) req.hdr(host),regsub(:[0-9]*$,),rtrim(.),lower",
    )
    for number, site in enumerate(table.virtual_hosts):
        yield f"  http-request set-var(txn.site) int({number}){_site_condition(site)}"
    for number, site in enumerate(table.virtual_hosts):
        yield from spelling_rules(table, site, number=number)
    for number, site in enumerate(table.virtual_hosts):
        yield from _routing_rules(site, number)
    yield from (
        "  default_backend lost",
        "",
        "backend lost",
        "  http-request return status 404 content-type text/plain string '404 page not found'",
    )


def _routing_rules(site: VirtualHost, number: int) -> Iterator[str]:
    """Yield the rules that select a backend for the requests of a virtual host. The first match wins."""
    for_site = f"if {{ var(txn.site) -m int {number} }}"
    redirect = f"  use_backend to-https {for_site} {IS_PLAIN_HTTP}"
    for route in site.routes:
        if route.redirect or (route.redirect is None and site.redirect):
            yield f"{redirect} {path_condition(route)}"
        yield f"  use_backend {route.backend} {for_site} {path_condition(route)}"
    if site.redirect:
        yield redirect


def _redirect_backend(options: ProxyOptions) -> Iterator[str]:
    """Yield the backend that redirects requests to HTTPS.

    A client that names the proxy's own HTTP port is sent to its HTTPS port. Any other client has come through
    a port forwarding or another proxy, whose HTTPS port is unknown, so it is sent to the default port.
    """
    http_port, https_port = options.ports
    redirect = "  http-request redirect code 308 location https://%[var(txn.host)]"
    yield from ("", "backend to-https")
    yield "  http-request deny deny_status 400 unless { var(txn.host) -m len gt 0 }"
    if https_port != HTTPS_PORT:
        yield f"{redirect}:{https_port}%[pathq] if {{ req.hdr(host) -m end :{http_port} }}"
        if http_port == HTTP_PORT:
            yield f"{redirect}:{https_port}%[pathq] unless {{ req.hdr(host) -m reg ':[0-9]+$' }}"
    yield f"{redirect}%[pathq]"


def _bind_addresses(address: str, options: ProxyOptions) -> tuple[str, ...]:
    """Return the sockets for a listen address.

    Each IP family gets its own socket. A shared one would report an IPv4 client as `::ffff:10.0.0.5`.
    """
    host, _, port = address.rpartition(":")
    if options.ipv6 and host in {"", "*", "::", "[::]"}:
        return f"0.0.0.0:{port}", f":::{port} v6only"
    return (address,)


def _site_condition(site: VirtualHost) -> str:
    """Return the HAProxy condition that matches requests for a virtual host.

    Requests that an earlier virtual host has already matched are excluded.
    """
    unassigned = " if !{ var(txn.site) -m found }"
    if site.host == ANY:
        return unassigned
    if site.host.startswith("*."):
        rest = site.host[1:].replace(".", "\\\\.")
        return f"{unassigned} {{ var(txn.host) -m reg ^[^.]+{rest}$ }}"
    return f"{unassigned} {{ var(txn.host) -m str {site.host.lower()} }}"
