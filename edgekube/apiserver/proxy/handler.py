"""Serves the `proxy` subresource of pods, Services and nodes.

HTTP requests and upgraded connections are forwarded to a pod or Service. For a node, this server provides the
kubelet endpoints itself. The name in the URL may include a scheme and a port, as in `https:web:8443`.

Links in HTML pages and redirects within the target are rewritten to go through the proxy. Other redirects are
rejected. See "Proxies" in the Kubernetes documentation.
"""

import asyncio
import logging
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass
from urllib.parse import quote

from aiohttp import ClientError, ClientResponse, ClientSession, ClientTimeout, web
from multidict import CIMultiDict

from edgekube.api.errors import BadRequest, NotFound, ServiceUnavailable
from edgekube.api.helpers.pod_phases import TERMINAL_PHASES
from edgekube.api.kinds.core_v1 import PODS
from edgekube.api.resource import Key
from edgekube.apiserver.authn.authenticator import PROTOCOLS_HEADER, TOKEN_SUBPROTOCOL
from edgekube.apiserver.base.offload import owner_of
from edgekube.apiserver.base.request import Request
from edgekube.apiserver.base.request_info import RequestInfo, not_served, parse_path
from edgekube.apiserver.dialer.service_dialer import Endpoint, ServiceDialer
from edgekube.apiserver.endpoints.connect_admission import connect
from edgekube.apiserver.endpoints.handler import ApiHandler
from edgekube.apiserver.kubelet import node_streams
from edgekube.apiserver.kubelet.endpoints import KubeletEndpoints
from edgekube.apiserver.proxy.link_rewriter import MAX_PAGE_BYTES, LinkRewriter
from edgekube.apiserver.proxy.tunnel import tunnel
from edgekube.apiserver.serving.responses import Hold, pieces_of
from edgekube.apiserver.serving.upgrade import requested_protocol
from edgekube.lib.formats.integers import MAX_PORT, parse_unsigned
from edgekube.lib.net.client_errors import describe_client_error
from edgekube.lib.net.hosts import url_host
from edgekube.lib.net.single_use_connector import SingleUseConnector
from edgekube.lib.net.tls import unverified_context
from edgekube.lib.workers import WorkerThreads
from edgekube.protocol.base import Stream, StreamClosed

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
"""Headers that are not forwarded.

These are hop-by-hop headers (RFC 9110 §7.6.1) and credentials that are meant only for the API server.
"""
SCHEMES = ("", "http", "https")
CLIENT_DEFAULT_HEADERS = ("Accept", "Accept-Encoding", "Content-Type", "User-Agent")
"""Headers that the HTTP client must not add automatically."""
SWITCHING_PROTOCOLS = 101
MAX_RESPONSE_HEADER_BYTES = 120 * 1024
"""The limit on a backend's response headers, which are written at once and outside the output budget."""
MAX_URL_LENGTH = 32 * 1024
"""The limit on a backend's URL. yarl keeps the last 128 URLs in memory, each at up to ten times its size."""
READ_BUFFER_BYTES = 32 * 1024
"""aiohttp derives its limit on buffered HTTP chunks from this size. Each chunk takes about 80 bytes."""
HTML = "text/html"
PATH_CHARACTERS = "/!$&'()*+,;=:@"
"""The punctuation that needs no escaping in the path of a URL (RFC 3986 §3.3)."""
NODES = "nodes"
KUBELET_PORTS = ("", "10250", "10255")


@dataclass(frozen=True, slots=True)
class ProxyTarget:
    """The scheme, name and port of a proxied pod, Service or node."""

    scheme: str
    name: str
    port: str


def parse_proxy_target(text: str) -> ProxyTarget:
    """Parse a target of the form `[scheme:]name[:port]`. Raise BadRequest if it is malformed."""
    parts = text.split(":")
    if len(parts) == 1:
        parts = ["", text, ""]
    elif len(parts) == 2:
        parts = ["", *parts]
    if len(parts) != 3 or parts[0] not in SCHEMES or not parts[1]:
        raise BadRequest(f"invalid proxy target {text!r}: expected [scheme:]name[:port]")
    return ProxyTarget(parts[0] or "http", parts[1], parts[2])


def reject_dot_segments(path: str) -> None:
    """Raise BadRequest if a decoded path has a `.` or `..` segment.

    The HTTP client or the backend would resolve it, and serve a path that was not authorized and admitted.
    """
    if not {".", ".."}.isdisjoint(path.split("/")):
        raise BadRequest('the path must not contain "." or ".." segments')


def _backend_target(raw: web.BaseRequest, request: Request, rest: str) -> str:
    """Return the path and query for the backend. The path decodes to `rest`, which admission has reviewed."""
    query = raw.raw_path.partition("?")[2]
    return (
        f"/{quote(rest, safe=PATH_CHARACTERS)}"
        + ("/" if rest and request.path.endswith("/") else "")
        + (f"?{query}" if query else "")
    )


class ProxyHandler:
    """Handles requests for the `proxy` subresource of pods, Services and nodes."""

    def __init__(
        self, handler: ApiHandler, dialer: ServiceDialer, kubelet: KubeletEndpoints, *, hold: Hold
    ) -> None:
        self._hold = hold
        self._handler = handler
        self._dialer = dialer
        self._kubelet = kubelet
        self._targets: Mapping[str, Callable[[RequestInfo, ProxyTarget], Awaitable[Endpoint]]] = {
            "pods": self._pod,
            "services": self._service,
        }

    async def serve(self, raw: web.BaseRequest, request: Request) -> web.StreamResponse:
        """Proxy a request and return the response.

        Raises:
            StatusError: The request is not allowed or the target is unreachable, and no response was sent
                yet.
        """
        request_info = parse_path(request.path)
        assert request_info is not None
        context = self._handler.context_of(request, request_info)
        if not context.target.name or (context.target.resource.namespaced and not request_info.namespace):
            raise not_served()
        target = parse_proxy_target(request_info.name)
        reject_dot_segments(request_info.rest)
        await connect(context, (), path=f"/{request_info.rest}" if request_info.rest else "")
        is_page = request.method in {"GET", "HEAD"} and not requested_protocol(raw)
        if is_page and not request_info.rest and not request.path.endswith("/"):
            return _redirect_to_root(raw)
        if request_info.plural == NODES:
            return await self._node(raw, request, request_info, target)
        endpoint = await self._targets[request_info.plural](request_info, target)
        async with self._dialer.endpoint(endpoint) as (host, port):
            formatted_host = url_host(host)
            prefix = context.target.resource.path(request_info.namespace, request_info.name, "proxy")
            links = LinkRewriter(f"{target.scheme}://{formatted_host}:{port}", prefix)
            pages = _PageReader(links, self._handler.services.workers, owner_of(request.user), self._hold)
            try:
                return await _forward(raw, request, pages, request_info.rest)
            except (ClientError, TimeoutError) as error:
                raise ServiceUnavailable(
                    f"error trying to reach service: {describe_client_error(error)}"
                ) from error

    async def _service(self, request_info: RequestInfo, target: ProxyTarget) -> Endpoint:
        found = await self._dialer.find(request_info.namespace, target.name, target.port)
        # Kubernetes rejects these too. An external name could point to any pod, or to a host that only the
        # server can reach.
        if found.is_external_name or await self._is_stale(found):
            raise ServiceUnavailable(f'no endpoints available for service "{target.name}"')
        return found

    async def _is_stale(self, endpoint: Endpoint) -> bool:
        """Return whether an endpoint's pod has given up its address, which any other pod may have now.

        A user can keep such an endpoint by removing the selector of its Service.
        """
        if endpoint.pod is None:
            return False
        pod = await self._handler.services.registry.storage.find(PODS, endpoint.pod)
        status = (pod or {}).get("status") or {}
        addresses = {status.get("podIP"), *(each["ip"] for each in status.get("podIPs") or ())}
        return endpoint.address not in addresses or status.get("phase") in TERMINAL_PHASES

    async def _pod(self, request_info: RequestInfo, target: ProxyTarget) -> Endpoint:
        stored = await self._handler.services.registry.storage.find(
            PODS, Key(request_info.namespace, target.name)
        )
        if stored is None:
            raise NotFound(f'pods "{target.name}" not found', kind="pods", name=target.name)
        ip = (stored.get("status") or {}).get("podIP")
        if not ip:
            raise ServiceUnavailable(f"pod {target.name} has no IP address yet")
        if stored["status"].get("phase") in TERMINAL_PHASES:
            raise ServiceUnavailable(
                f"pod {target.name} has terminated, and its IP address may now belong to another pod"
            )
        ports = [p for c in stored["spec"]["containers"] for p in c.get("ports") or ()]
        named = {p.get("name"): p["containerPort"] for p in ports}
        number = named.get(target.port) if target.port in named and target.port else None
        if number is None:
            if target.port and not parse_unsigned(target.port, MAX_PORT):
                raise BadRequest(f"pod {target.name} has no port {target.port!r}")
            number = int(target.port) if target.port else (ports[0]["containerPort"] if ports else 80)
        key = Key(request_info.namespace, target.name)
        node = stored["spec"].get("nodeName", "")
        return Endpoint(ip, number, node, key, stored["metadata"]["uid"])

    async def _node(
        self, raw: web.BaseRequest, request: Request, request_info: RequestInfo, target: ProxyTarget
    ) -> web.StreamResponse:
        if target.port not in KUBELET_PORTS:
            raise ServiceUnavailable(
                f"cannot proxy to this port of node {target.name}: only the kubelet port is "
                "supported, because nodes only make outgoing connections"
            )
        if (page := request_info.rest.split("/")[0]) in node_streams.STREAMS:
            await self._kubelet.require_node(target.name)
            url = _backend_target(raw, request, request_info.rest)
            stream = await self._dialer.stream(target.name, node_streams.stream_request(url, page))
            return await _relay_from_node(raw, stream)
        result = await self._kubelet.respond(target.name, request_info.rest)
        return web.Response(
            status=result.code, body=result.body, headers={"Content-Type": result.content_type}
        )


async def _relay_from_node(raw: web.BaseRequest, stream: Stream) -> web.StreamResponse:
    """Stream a node's response to the client, and close the stream."""
    try:
        status, headers = await node_streams.receive_head(stream)
        response = web.StreamResponse(status=status, headers=headers)
        await response.prepare(raw)
        if raw.method != "HEAD":
            try:
                async for piece in node_streams.body_of(stream):
                    await response.write(piece)
            except StreamClosed:
                # The response has already started, so close the connection to signal the error.
                response.force_close()
        await response.write_eof()
        return response
    finally:
        await stream.close()


Headers = Sequence[tuple[str, str]]


@dataclass(frozen=True, slots=True)
class _PageReader:
    """Buffers an HTML page within the output budget, and rewrites its links in a worker thread of `owner`."""

    links: LinkRewriter
    workers: WorkerThreads
    owner: str
    hold: Hold

    async def read(self, upstream: ClientResponse) -> bytes:
        """Return the rewritten page. It counts against the budget until `send` has written it.

        If the page exceeds `MAX_PAGE_BYTES`, reading stops and the bytes read so far are returned unchanged.
        """
        body = bytearray()
        async for chunk in _body_of(upstream):
            body += chunk
            self.hold(len(body))
            if len(body) > MAX_PAGE_BYTES:
                return bytes(body)
        encoding = upstream.headers.get("Content-Encoding", "")
        page = await self.workers.run(self.owner, lambda: self.links.encoded_page(encoding, bytes(body)))
        self.hold(len(page))
        return page

    async def send(self, page: bytes, response: web.StreamResponse) -> None:
        """Write a page from `read` to the client, and remove it from the output budget."""
        for piece in pieces_of([page]):
            await response.write(piece)
        self.hold(0)


async def _body_of(upstream: ClientResponse) -> AsyncIterator[bytes]:
    """Yield the backend's response body, and let other tasks run after each part.

    aiohttp does not suspend while it has unparsed input, which can contain 40,000 tiny HTTP chunks.
    """
    async for data in upstream.content.iter_any():
        yield data
        await asyncio.sleep(0)


def _redirect_to_root(raw: web.BaseRequest) -> web.StreamResponse:
    """Redirect to the path with a trailing slash, so that relative links stay within the proxy."""
    path, mark, query = raw.raw_path.partition("?")
    return web.Response(status=301, headers={"Location": f"/{path.lstrip('/')}/{mark}{query}"})


async def _forward(
    raw: web.BaseRequest,
    request: Request,
    pages: _PageReader,
    rest: str,
) -> web.StreamResponse:
    url = pages.links.base + _backend_target(raw, request, rest)
    headers = {name: value for name, value in raw.headers.items() if name.lower() not in HOP_BY_HOP_HEADERS}
    headers["X-Forwarded-Uri"] = raw.path
    headers["X-Forwarded-Host"] = raw.headers.get("Host", "")
    timeout = ClientTimeout(total=None, connect=CONNECT_SECONDS)
    connector = SingleUseConnector(ssl=unverified_context())
    async with ClientSession(timeout=timeout, connector=connector, auto_decompress=False) as session:
        pairs = list(headers.items())
        return await relay(
            raw,
            request,
            session,
            url,
            pairs,
            pages=pages,
        )


async def relay(
    raw: web.BaseRequest,
    request: Request,
    session: ClientSession,
    url: str,
    headers: Headers,
    *,
    server_hostname: str | None = None,
    pages: _PageReader | None = None,
) -> web.StreamResponse:
    """Forward a request to a backend and stream its response to the client.

    If both sides switch protocols, the connection is tunneled until either side closes it.

    Args:
        raw: The client's HTTP request.
        request: The parsed request, which provides the body.
        session: The HTTP client session for the backend. It must use a `SingleUseConnector`.
        url: The backend URL.
        headers: The headers to send to the backend.
        server_hostname: The name to verify in the backend's TLS certificate.
        pages: Rewrites redirects and HTML links. If None, redirects are rejected.

    Raises:
        BadRequest: The URL exceeds `MAX_URL_LENGTH`.
        ClientError: The backend failed before the response started.
        ServiceUnavailable: The backend sent a forbidden redirect or switched protocols unexpectedly.
    """
    _check_url_length(url)
    protocol = requested_protocol(raw)
    upgrading = (("Connection", "Upgrade"), ("Upgrade", protocol)) if protocol else ()
    async with session.request(
        raw.method,
        url,
        headers=[*_without_token(headers), *upgrading],
        data=request.body or None,
        allow_redirects=False,
        read_bufsize=READ_BUFFER_BYTES,
        server_hostname=server_hostname,
        skip_auto_headers=CLIENT_DEFAULT_HEADERS,
    ) as upstream:
        if upstream.status == SWITCHING_PROTOCOLS and not protocol:
            # The backend would otherwise receive later requests on this connection, including their
            # credentials.
            raise ServiceUnavailable(
                "cannot proxy the request: the proxy target switched protocols (HTTP 101), but the "
                "client did not request an upgrade"
            )
        response_headers = _response_headers(upstream, url, links=pages.links if pages else None)
        if upstream.status == SWITCHING_PROTOCOLS:
            return await tunnel(raw, upstream, response_headers)
        response = web.StreamResponse(status=upstream.status, headers=response_headers)
        if protocol:
            # The upgrade was declined, so any further bytes from the client are in an unknown protocol.
            response.force_close()
        if pages is not None and raw.method != "HEAD" and _is_html(upstream):
            start = await pages.read(upstream)
        else:
            start = b""
            if upstream.content_length is not None and raw.method != "HEAD":
                response.content_length = upstream.content_length
        await response.prepare(raw)
        try:
            if pages is not None:
                await pages.send(start, response)
            del start  # The backend can keep the response open indefinitely.
            async for chunk in _body_of(upstream):
                await response.write(chunk)
            await response.write_eof()
        except ClientError as error:
            # The response has already started, so abort the connection to signal the error.
            log.info(
                "%s %s: the response from the proxy target was interrupted: %s", raw.method, raw.path, error
            )
            if raw.transport is not None:
                raw.transport.abort()
        return response


def _check_url_length(url: str) -> None:
    if len(url) > MAX_URL_LENGTH:
        raise BadRequest(f"the URL of a proxied request must not exceed {MAX_URL_LENGTH} characters")


def _is_html(upstream: ClientResponse) -> bool:
    """Return True if the backend's response is an HTML page.

    aiohttp's `content_type` uses the email parser, which can block for 0.4 seconds on one crafted header.
    """
    return upstream.headers.get("Content-Type", "").partition(";")[0].strip().lower() == HTML


def _response_headers(upstream: ClientResponse, url: str, *, links: LinkRewriter | None) -> CIMultiDict[str]:
    """Return the backend's response headers that are forwarded to the client.

    Raises:
        ServiceUnavailable: The response redirects outside the proxied backend. Clients would follow such a
            redirect with their credentials, method and body (CVE-2020-8559, CVE-2022-3172). The
            error is also raised if the headers are too large.
    """
    if sum(len(name) + len(value) for name, value in upstream.raw_headers) > MAX_RESPONSE_HEADER_BYTES:
        raise ServiceUnavailable(f"the backend's response headers exceed {MAX_RESPONSE_HEADER_BYTES} bytes")
    headers = CIMultiDict(
        pair for pair in upstream.headers.items() if pair[0].lower() not in HOP_BY_HOP_HEADERS
    )
    if "Location" not in headers:
        return headers
    if location := links and links.redirect(headers["Location"], url):
        headers["Location"] = location
    elif upstream.status in range(300, 400):
        raise ServiceUnavailable("the backend attempted to redirect this request, which is not permitted")
    return headers


def _without_token(headers: Headers) -> Headers:
    """Return the headers without the WebSocket subprotocol in which browsers send a bearer token."""
    filtered = []
    for name, value in headers:
        if name.lower() == PROTOCOLS_HEADER:
            parts = [part.strip() for part in value.split(",")]
            text = ", ".join(part for part in parts if part and not part.startswith(TOKEN_SUBPROTOCOL))
            if text:
                filtered.append((name, text))
        else:
            filtered.append((name, value))
    return filtered
