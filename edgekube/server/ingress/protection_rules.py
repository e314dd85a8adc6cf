"""Generates the HAProxy rules that protect against hostile clients.

The rules share connections fairly between clients, and reject alternative spellings of restricted paths. The
functions in this module do no I/O.
"""

import re
from collections import defaultdict
from collections.abc import Iterable, Iterator
from urllib.parse import unquote_to_bytes

from edgekube.server.ingress.forwarding_rules import CLIENT
from edgekube.server.ingress.plan import Route, RoutingTable, VirtualHost

_SLASHES = r"regsub('[/\\\\]+',/,g)"
_PARAMETERS = "regsub(';[^/]*',,g)"
PATH_NORMALIZATIONS = (
    "url_dec",
    f"{_PARAMETERS},url_dec",
    f"url_dec,{_PARAMETERS}",
    f"url_dec,{_SLASHES},{_PARAMETERS}",
)
"""HAProxy converters that imitate how applications normalize a path.

Servlets drop `;parameters`, and Node.js and .NET treat a backslash as a slash. These steps can occur in any
order.
"""
MAX_EQUIVALENT_ROUTES = 6
"""The maximum number of exceptions in one rule, because HAProxy reads at most 64 words per line."""
TABLES = ("connections", "requests", "all-requests")


def share_rules(connections: int, client_rules: Iterable[str]) -> Iterator[str]:
    """Yield HAProxy rules that keep a few clients from using up all `connections`.

    Once three quarters of the connections are in use, clients that already have many connections are
    rejected. Below that threshold no client is rejected, because all clients behind a tunnel or router share
    one IP address. An IPv6 /64 network counts as one client.

    Args:
        connections: The number of connections that HAProxy accepts.
        client_rules: The rules that set CLIENT. HAProxy requires them to follow the rules for connections.
    """
    steps = ((connections * 3 // 4, max(2, connections // 100)), (connections * 17 // 20, 2))
    yield "  tcp-request connection track-sc0 src table connections if { src 0.0.0.0/0 }"
    yield "  tcp-request connection track-sc0 src,ipmask(32,64) table connections"
    for total, own in steps:
        yield f"  tcp-request connection reject if {{ fe_conn gt {total} }} {{ sc0_conn_cur gt {own} }}"
    yield from client_rules
    # An HTTP/2 connection can carry 100 requests, each with its own buffers and backend connection.
    yield f"  http-request track-sc1 {CLIENT} table requests if {{ {CLIENT} -m ip 0.0.0.0/0 }}"
    yield f"  http-request track-sc1 {CLIENT},ipmask(32,64) table requests"
    yield "  http-request track-sc2 ipv6(::) table all-requests"
    for total, own in (*steps, (connections, 0)):
        yield (
            f"  http-request deny deny_status 429 if "
            f"{{ sc2_conn_cur gt {total} }} {{ sc1_conn_cur gt {own} }}"
        )


def share_tables(connections: int) -> Iterator[str]:
    """Yield the HAProxy stick table sections that count each client's connections and requests.

    The HAProxy rules that `share_rules` generates use these tables.
    """
    for name in TABLES:
        yield from (
            "",
            f"backend {name}",
            f"  stick-table type ipv6 size {4 * connections} expire 10s store conn_cur",
        )


def spelling_rules(table: RoutingTable, site: VirtualHost, *, number: int) -> Iterator[str]:
    """Yield HAProxy rules that reject alternative spellings of a host's restricted URL paths.

    Applications treat //admin, /%61dmin, /Admin, /admin;x and /x/../admin as /admin. Without these rules, an
    unrestricted route for / would let any client reach those paths.

    Args:
        site: The virtual host to protect.
        number: The index of the virtual host in the routing table.
    """
    restricted = [
        route for route in site.routes if path_condition(route) and _is_restricted(table, route.backend)
    ]
    if not restricted:
        return
    for_site = f"if {{ var(txn.site) -m int {number} }}"
    deny = f"  http-request deny deny_status 400 {for_site}"
    yield f"{deny} !{{ path,url_dec -m found }}"
    yield f"{deny} {{ path -m sub %00 '#' }}"
    # A spelling that has its own route is intentional and stays allowed.
    equivalent_routes = defaultdict(list)
    for route in site.routes:
        if condition := path_condition(route):
            equivalent_routes[route.exact, _normal_form(route)].append(f"!{condition}")
    # Equivalent routes share one rule. Otherwise, each short path could repeat the longest spellings.
    forms = dict.fromkeys((route.exact, _normal_form(route)) for route in restricted)
    for normalization in PATH_NORMALIZATIONS:
        yield f'  http-request set-var(req.path) "path,{normalization},concat(/),{_SLASHES},lower" {for_site}'
        yield f"{deny} {{ var(req.path) -m sub /./ /../ }}"
        for exact, form in forms:
            method = "str" if exact else "beg"
            others = " ".join(equivalent_routes[exact, form][:MAX_EQUIVALENT_ROUTES])
            yield f"{deny} {others} {{ var(req.path),hex -m {method} {form} }}"


def path_condition(route: Route) -> str:
    """Return the HAProxy condition that matches a route's path, or "" if all paths match."""
    if route.exact:
        return f"{{ path -m str '{route.path}' }}"
    if route.path == "/":
        return ""
    return f"{{ path,concat(/) -m beg '{route.path}/' }}"


def _normal_form(route: Route) -> str:
    """Return a route's normalized path in hex, because a decoded path may contain any byte."""
    return re.sub(rb"[/\\]+", b"/", unquote_to_bytes(route.path) + b"/").lower().hex().upper()


def _is_restricted(table: RoutingTable, backend: str) -> bool:
    settings = table.settings.get(backend)
    # A backend without settings has no Service behind it. That is another way to block a path.
    return settings is None or bool(settings.allowed or settings.denied)
