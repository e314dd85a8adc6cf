"""Generates the HAProxy rules that identify a request's client and report it to the application.

Applications trust forwarding headers such as X-Forwarded-For. The ingress therefore accepts them only from
the proxies that the administrator trusts. The functions in this module do no I/O.
"""

from collections.abc import Iterator, Sequence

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
"""The headers, besides X-Forwarded-*, in which proxies report the client or the original request (RFC 7239).

`Proxy` is included because of the httpoxy vulnerability.
"""
_FORGED_HEADERS = "|".join(("X-Forwarded-.*", *CLIENT_ADDRESS_HEADERS)).lower().replace("-", "[^a-z0-9]")
"""The pattern accepts any separator, because CGI, PHP and WSGI treat X_Real_IP and X-Real-IP as the same
header.
"""
_TRUSTED_HEADERS = "x-forwarded-[a-z-]+|cf-connecting-ip"
"""The headers that a trusted proxy may set. Most proxies would pass on the others from their own clients."""
MAX_FORWARDED_ENTRIES = 5
CLIENT = "var(txn.client)"
"""The HAProxy expression for the client's IP address. `client_rules` sets it."""
IS_PLAIN_HTTP = "!{ ssl_fc } !{ req.hdr(x-forwarded-proto) -i -m str https wss }"
"""The HAProxy condition for a request that the client sent without TLS. Use it after `header_rules`."""


def client_rules(trusted_proxies: Sequence[str]) -> Iterator[str]:
    """Yield the HAProxy rules that set CLIENT.

    Each proxy appends the address of its own client to X-Forwarded-For. The client is therefore the last
    address that does not belong to a trusted proxy. The entries before it may be forged.
    """
    yield "  http-request set-var(txn.client) src"
    sender = "src"
    for hop in range(1, MAX_FORWARDED_ENTRIES + 1) if trusted_proxies else ():
        yield from (f"  acl trusted{hop} {sender} -m ip {cidr}" for cidr in trusted_proxies)
        # If the entry is missing or malformed, neither variable changes, and all later hops are skipped.
        yield f"  http-request set-var(txn.hop{hop}) req.hdr_ip(x-forwarded-for,-{hop}) if trusted{hop}"
        sender = f"var(txn.hop{hop})"
        yield f"  http-request set-var(txn.client) {sender}"


def header_rules(trusted_proxies: Sequence[str]) -> Iterator[str]:
    """Yield the HAProxy rules that replace a request's forwarding headers. They follow `client_rules`."""
    forged = f"({_FORGED_HEADERS})$"
    # Another proxy in front of the application would drop the headers listed in Connection (RFC 9110, 7.6.1).
    yield f"  http-request deny deny_status 400 if {{ req.hdr(connection) -i -m reg '^{forged}' }}"
    if trusted_proxies:
        yield f"  http-request del-header '^(?!({_TRUSTED_HEADERS})$){forged}' -m reg if trusted1"
    yield f"  http-request del-header '^{forged}' -m reg{' unless trusted1' if trusted_proxies else ''}"
    yield f"  http-request set-header X-Forwarded-For %[{CLIENT}]"
    yield f"  http-request set-header X-Real-IP %[{CLIENT}]"
    # The first rule that applies to a header wins, and a trusted proxy's own value takes precedence.
    for name, value, condition in (
        ("X-Forwarded-Port", "443", " { req.hdr(x-forwarded-proto) -i -m str https wss }"),
        ("X-Forwarded-Port", "%[dst_port]", ""),
        ("X-Forwarded-Proto", "https", " { ssl_fc }"),
        ("X-Forwarded-Proto", "http", ""),
        ("X-Forwarded-Host", "%[req.hdr(host)]", ""),
    ):
        yield f"  http-request set-header {name} {value} if !{{ req.hdr({name}) -m found }}{condition}"
