"""HAProxy's rules against strangers: fair shares of connections, and other spellings of restricted paths. Pure."""

import re
from collections import defaultdict
from collections.abc import Iterator
from urllib.parse import unquote_to_bytes

from edgekube.ingress.plan import Route, RoutingTable, VirtualHost

_SLASHES = r"regsub('[/\\\\]+',/,g)"
_PARAMETERS = "regsub(';[^/]*',,g)"
READINGS = (
    "url_dec",
    f"{_PARAMETERS},url_dec",
    f"url_dec,{_PARAMETERS}",
    f"url_dec,{_SLASHES},{_PARAMETERS}",
)
"""What apps make of a path: servlets drop `;parameters`, Node.js and .NET take a backslash for a slash, in any order."""
MAX_TWINS = 6
"""HAProxy reads 64 words of a line."""
TABLES = ("connections", "requests", "all-requests")


def share_rules(connections: int) -> Iterator[str]:
    """
    Yield the frontend's rules that keep the last quarter of `connections` for clients that have few.

    Until then nobody is refused: behind a tunnel or a router all clients have one address. An IPv6 network is one client.
    """
    steps = ((connections * 3 // 4, max(2, connections // 100)), (connections * 17 // 20, 2))
    yield "  tcp-request connection track-sc0 src table connections if { src 0.0.0.0/0 }"
    yield "  tcp-request connection track-sc0 src,ipmask(32,64) table connections"
    for total, own in steps:
        yield f"  tcp-request connection reject if {{ fe_conn gt {total} }} {{ sc0_conn_cur gt {own} }}"
    # By HTTP/2 each connection has a hundred requests, each with buffers and a connection to the app.
    yield "  http-request track-sc1 src table requests if { src 0.0.0.0/0 }"
    yield "  http-request track-sc1 src,ipmask(32,64) table requests"
    yield "  http-request track-sc2 ipv6(::) table all-requests"
    for total, own in (*steps, (connections, 0)):
        yield f"  http-request deny deny_status 429 if {{ sc2_conn_cur gt {total} }} {{ sc1_conn_cur gt {own} }}"


def share_tables(connections: int) -> Iterator[str]:
    """Yield the sections that `share_rules` count in."""
    for name in TABLES:
        yield from (
            "",
            f"backend {name}",
            f"  stick-table type ipv6 size {4 * connections} expire 10s store conn_cur",
        )


def spelling_rules(table: RoutingTable, site: VirtualHost, *, number: int) -> Iterator[str]:
    """
    Yield the rules that refuse other spellings of a site's restricted paths.

    Apps take //admin, /%61dmin, /Admin, /admin;x and /x/../admin for /admin, to which a route for / would lead everybody.
    """
    restricted = [
        route for route in site.routes if path_condition(route) and _is_restricted(table, route.backend)
    ]
    if not restricted:
        return
    here = f"if {{ var(txn.site) -m int {number} }}"
    deny = f"  http-request deny deny_status 400 {here}"
    yield f"{deny} !{{ path,url_dec -m found }}"
    yield f"{deny} {{ path -m sub %00 '#' }}"
    # Spellings that have a route of their own are meant.
    twins = defaultdict(list)
    for route in site.routes:
        if condition := path_condition(route):
            twins[route.exact, _normal_form(route)].append(f"!{condition}")
    for reading in READINGS:
        yield f'  http-request set-var(req.path) "path,{reading},concat(/),{_SLASHES},lower" {here}'
        yield f"{deny} {{ var(req.path) -m sub /./ /../ }}"
        for route in restricted:
            form = _normal_form(route)
            method = "str" if route.exact else "beg"
            others = " ".join(twins[route.exact, form][:MAX_TWINS])
            yield f"{deny} {others} {{ var(req.path),hex -m {method} {form} }}"


def path_condition(route: Route) -> str:
    """Return the condition under which a request is for a route; "" if all are."""
    if route.exact:
        return f"{{ path -m str '{route.path}' }}"
    if route.path == "/":
        return ""
    return f"{{ path,concat(/) -m beg '{route.path}/' }}"


def _normal_form(route: Route) -> str:
    """Return a route's path as readings end, in hex: decoded, it may hold any byte."""
    return re.sub(rb"[/\\]+", b"/", unquote_to_bytes(route.path) + b"/").lower().hex().upper()


def _is_restricted(table: RoutingTable, backend: str) -> bool:
    settings = table.settings.get(backend)
    # Without settings it leads nowhere, which is a way to close a path, too.
    return settings is None or bool(settings.allowed or settings.denied)
