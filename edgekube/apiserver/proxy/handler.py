"""
The proxy subresource: HTTP and upgraded connections to a pod, a Service or a node's kubelet (API concepts, "Proxies").

A node's proxy leads to the kubelet's pages, which are answered here.

The name may carry scheme and port: `https:web:8443`. Of the answer, redirects within the target and
the links of HTML pages are rewritten; other redirects are refused.
"""

import logging
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass

from aiohttp import ClientError, ClientResponse, ClientSession, ClientTimeout, TCPConnector, web
from multidict import CIMultiDict

from edgekube.api.errors import BadRequest, NotFound, ServiceUnavailable
from edgekube.api.helpers.pod_phases import TERMINAL_PHASES
from edgekube.api.kinds.core_v1 import PODS
from edgekube.api.resource import Key
from edgekube.apiserver.authn.authenticator import PROTOCOLS_HEADER, TOKEN_SUBPROTOCOL
from edgekube.apiserver.base.request import Request
from edgekube.apiserver.base.request_info import RequestInfo, not_served, parse_path
from edgekube.apiserver.dialer.service_dialer import Endpoint, ServiceDialer
from edgekube.apiserver.endpoints.connect_admission import connect
from edgekube.apiserver.endpoints.handler import ApiHandler, access_of
from edgekube.apiserver.endpoints.request_filters import InFlightRequest
from edgekube.apiserver.kubelet import logs
from edgekube.apiserver.kubelet.endpoints import KubeletEndpoints
from edgekube.apiserver.proxy.link_rewriter import PAGE_LIMIT, LinkRewriter
from edgekube.apiserver.proxy.tunnel import tunnel
from edgekube.apiserver.serving.upgrade import requested_protocol
from edgekube.lib.net.hosts import url_host

log = logging.getLogger(__name__)

CONNECT_SECONDS = 30.0
HOP_BY_HOP_HEADERS = frozenset(
    {
        "connection",
        "keep-alive",
        "proxy-authenticate",
        "proxy-authorization",
        "te",
        "trailers",
        "transfer-encoding",
        "upgrade",
        "host",
        "authorization",
        "content-length",
    }
)
"""Headers that end here (RFC 9110 §7.6.1), and credentials, which are for the API server only."""
SCHEMES = ("", "http", "https")
CLIENT_DEFAULT_HEADERS = ("Accept", "Accept-Encoding", "Content-Type", "User-Agent")
"""Headers that the HTTP client must not add by itself."""
SWITCHING_PROTOCOLS = 101
HTML = "text/html"
NODES = "nodes"
KUBELET_PORTS = ("", "10250", "10255")


@dataclass(frozen=True, slots=True)
class ProxyTarget:
    """Scheme, name and port of a proxied pod, Service or node."""

    scheme: str
    name: str
    port: str


def parse_proxy_target(text: str) -> ProxyTarget:
    """Parse `[scheme:]name[:port]`; raises BadRequest."""
    parts = text.split(":")
    if len(parts) == 1:
        parts = ["", text, ""]
    elif len(parts) == 2:
        parts = ["", *parts]
    if len(parts) != 3 or parts[0] not in SCHEMES or not parts[1]:
        raise BadRequest(f"invalid name {text!r}: it is [scheme:]name[:port]")
    return ProxyTarget(parts[0] or "http", parts[1], parts[2])


class ProxyHandler:
    """Serves proxy requests; returns None for others."""

    def __init__(self, handler: ApiHandler, dialer: ServiceDialer, kubelet: KubeletEndpoints) -> None:
        self._handler = handler
        self._dialer = dialer
        self._kubelet = kubelet
        self._targets: Mapping[str, Callable[[RequestInfo, ProxyTarget], Awaitable[Endpoint]]] = {
            "pods": self._pod,
            "services": self._service,
        }

    async def serve(self, raw: web.BaseRequest, request: Request) -> web.StreamResponse | None:
        """Return the finished response; raises StatusError before it has begun."""
        if "/proxy" not in request.path:
            return None
        address = parse_path(request.path)
        if (
            address is None
            or address.subresource != "proxy"
            or address.group
            or address.plural not in (*self._targets, NODES)
        ):
            return None
        access = access_of(request, address)
        upgrade = bool(requested_protocol(raw))
        async with self._handler.filters.of(request, access, upgrade=upgrade) as in_flight:
            return await self._pass(raw, request, address, in_flight)

    async def _pass(
        self, raw: web.BaseRequest, request: Request, address: RequestInfo, in_flight: InFlightRequest
    ) -> web.StreamResponse:
        context = self._handler.context_of(request, address)
        if not context.target.name or (context.target.row.namespaced and not address.namespace):
            raise not_served()
        target = parse_proxy_target(address.name)
        await connect(context, "", path=f"/{address.rest}" if address.rest else "")
        is_page = request.method in {"GET", "HEAD"} and not requested_protocol(raw)
        if is_page and not address.rest and not request.path.endswith("/"):
            return await _redirect_to_root(raw, in_flight)
        if address.plural == NODES:
            return await self._node(raw, address, target, in_flight)
        endpoint = await self._targets[address.plural](address, target)
        async with self._dialer.endpoint(endpoint) as (host, port):
            shown = url_host(host)
            prefix = context.target.row.path(address.namespace, address.name, "proxy")
            links = LinkRewriter(f"{target.scheme}://{shown}:{port}", prefix)
            try:
                return await _forward(
                    raw, request, links, address.rest, response_started=in_flight.response_started
                )
            except (ClientError, TimeoutError) as error:
                raise ServiceUnavailable(f"error trying to reach service: {error}") from error

    async def _service(self, address: RequestInfo, target: ProxyTarget) -> Endpoint:
        found = await self._dialer.find(address.namespace, target.name, target.port)
        # As in Kubernetes: the name may be any pod's, or any machine's that only the server reaches.
        if found.is_external_name:
            raise ServiceUnavailable(f'no endpoints available for service "{target.name}"')
        return found

    async def _pod(self, address: RequestInfo, target: ProxyTarget) -> Endpoint:
        stored = await self._handler.services.registry.storage.find(PODS, Key(address.namespace, target.name))
        if stored is None:
            raise NotFound(f'pods "{target.name}" not found', kind="pods", name=target.name)
        ip = (stored.get("status") or {}).get("podIP")
        if not ip:
            raise ServiceUnavailable(f"pod {target.name} has no address yet")
        if stored["status"].get("phase") in TERMINAL_PHASES:
            raise ServiceUnavailable(f"pod {target.name} has ended; its address may be another pod's")
        ports = [p for c in stored["spec"]["containers"] for p in c.get("ports") or ()]
        named = {p.get("name"): p["containerPort"] for p in ports}
        number = named.get(target.port) if target.port in named and target.port else None
        if number is None:
            if target.port and not target.port.isdigit():
                raise BadRequest(f"pod {target.name} has no port {target.port!r}")
            number = int(target.port) if target.port else (ports[0]["containerPort"] if ports else 80)
        key = Key(address.namespace, target.name)
        node = stored["spec"].get("nodeName", "")
        return Endpoint(ip, number, node, key, stored["metadata"]["uid"])

    async def _node(
        self,
        raw: web.BaseRequest,
        address: RequestInfo,
        target: ProxyTarget,
        in_flight: InFlightRequest,
    ) -> web.StreamResponse:
        if target.port not in KUBELET_PORTS:
            raise ServiceUnavailable(f"node {target.name} answers at the kubelet's port only: it dials out")
        if (page := address.rest.split("/")[0]) in logs.STREAMS:
            await self._kubelet.known(target.name)
            stream = await self._dialer.stream(target.name, logs.stream_request(raw, page))
            return await logs.relay(raw, stream, in_flight)
        answer = await self._kubelet.answer(target.name, address.rest)
        headers = CIMultiDict(
            (("Content-Type", answer.content_type), *in_flight.response_started(answer.code))
        )
        response = web.Response(status=answer.code, body=answer.body, headers=headers)
        await response.prepare(raw)
        await response.write_eof()
        return response


Headers = Sequence[tuple[str, str]]
Begun = Callable[[int], Headers]
"""Told an answer's code before its first byte goes out; returns headers to add."""


async def _redirect_to_root(raw: web.BaseRequest, in_flight: InFlightRequest) -> web.StreamResponse:
    """Add the slash without which a page's relative links would leave the proxy."""
    path, mark, query = raw.raw_path.partition("?")
    location = f"/{path.lstrip('/')}/{mark}{query}"
    response = web.Response(
        status=301, headers=CIMultiDict((("Location", location), *in_flight.response_started(301)))
    )
    await response.prepare(raw)
    await response.write_eof()
    return response


async def _forward(
    raw: web.BaseRequest, request: Request, links: LinkRewriter, rest: str, *, response_started: Begun
) -> web.StreamResponse:
    query = raw.raw_path.partition("?")[2]
    url = (
        f"{links.base}/{rest}"
        + ("/" if rest and request.path.endswith("/") else "")
        + (f"?{query}" if query else "")
    )
    headers = {name: value for name, value in raw.headers.items() if name.lower() not in HOP_BY_HOP_HEADERS}
    headers["X-Forwarded-Uri"] = raw.path
    headers["X-Forwarded-Host"] = raw.headers.get("Host", "")
    timeout = ClientTimeout(total=None, connect=CONNECT_SECONDS)
    connector = TCPConnector(ssl=False)
    async with ClientSession(timeout=timeout, connector=connector, auto_decompress=False) as session:
        pairs = list(headers.items())
        return await relay(
            raw,
            request,
            session,
            url,
            pairs,
            links=links,
            response_started=response_started,
        )


async def relay(
    raw: web.BaseRequest,
    request: Request,
    session: ClientSession,
    url: str,
    headers: Headers,
    *,
    server_hostname: str | None = None,
    links: LinkRewriter | None = None,
    response_started: Begun,
) -> web.StreamResponse:
    """
    Forward a request and stream its response back; raises ClientError before that has begun.

    When both ends change to another protocol, the connection is theirs until either of them ends it.
    """
    protocol = requested_protocol(raw)
    upgrading = (("Connection", "Upgrade"), ("Upgrade", protocol)) if protocol else ()
    async with session.request(
        raw.method,
        url,
        headers=[*_without_token(headers), *upgrading],
        data=request.body or None,
        allow_redirects=False,
        server_hostname=server_hostname,
        skip_auto_headers=CLIENT_DEFAULT_HEADERS,
    ) as answer:
        if answer.status == SWITCHING_PROTOCOLS and not protocol:
            # It would get the connection's next requests, with their credentials.
            raise ServiceUnavailable("the backend switched protocols, which the request did not ask for")
        shown = _answer_headers(answer, url, links=links)
        shown.extend(response_started(answer.status))
        if answer.status == SWITCHING_PROTOCOLS:
            return await tunnel(raw, answer, shown)
        response = web.StreamResponse(status=answer.status, headers=shown)
        if protocol:
            # What came after the request is of no protocol that anybody here speaks.
            response.force_close()
        if links is not None and raw.method != "HEAD" and answer.content_type == HTML:
            start = await _page(answer, links)
        else:
            start = b""
            if answer.content_length is not None and raw.method != "HEAD":
                response.content_length = answer.content_length
        await response.prepare(raw)
        try:
            await response.write(start)
            async for chunk in answer.content.iter_any():
                await response.write(chunk)
            await response.write_eof()
        except ClientError as error:
            # Too late to say so otherwise: the client sees an answer that is cut off.
            log.info("%s %s: proxied response aborted: %s", raw.method, raw.path, error)
            if raw.transport is not None:
                raw.transport.abort()
        return response


def _answer_headers(answer: ClientResponse, url: str, *, links: LinkRewriter | None) -> CIMultiDict[str]:
    """
    Return the headers to pass on; raises ServiceUnavailable for a redirect that leaves the target.

    Clients follow it with their credentials, method and body (CVE-2020-8559, CVE-2022-3172).
    """
    shown = CIMultiDict(pair for pair in answer.headers.items() if pair[0].lower() not in HOP_BY_HOP_HEADERS)
    if "Location" not in shown:
        return shown
    if location := links and links.redirect(shown["Location"], url):
        shown["Location"] = location
    elif answer.status in range(300, 400):
        raise ServiceUnavailable("the backend attempted to redirect this request, which is not permitted")
    return shown


async def _page(answer: ClientResponse, links: LinkRewriter) -> bytes:
    """Return an HTML page with rewritten links; the beginning of one over the limit, unchanged."""
    read = bytearray()
    async for chunk in answer.content.iter_any():
        read += chunk
        if len(read) > PAGE_LIMIT:
            return bytes(read)
    return links.packed(answer.headers.get("Content-Encoding", ""), bytes(read))


def _without_token(headers: Headers) -> Headers:
    """Return headers without the subprotocol that is a credential (browsers cannot send it otherwise)."""
    kept = []
    for name, value in headers:
        if name.lower() == PROTOCOLS_HEADER:
            parts = [part.strip() for part in value.split(",")]
            text = ", ".join(part for part in parts if part and not part.startswith(TOKEN_SUBPROTOCOL))
            if text:
                kept.append((name, text))
        else:
            kept.append((name, value))
    return kept
