"""
Serves Services' healthCheckNodePort, where external load balancers ask whether a node has endpoints.

Responses are those of kube-proxy: on any path 200 with endpoints and 503 without, their number as JSON. The
proxy's own health page (`proxy_health`) is served here, too; while that one is unhealthy, every Service is.
"""

import asyncio
import json
import logging
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from http import HTTPStatus

from edgekube.api.resource import Key
from edgekube.api.types import core_v1
from edgekube.lib.net.connection_limit import FairConnectionLimit, network_of
from edgekube.network.base import ANY_IPV4, ANY_IPV6
from edgekube.network.sysctl import has_ipv6
from edgekube.proxy.services.endpoints import Slices, is_ready
from edgekube.proxy.services.proxy_health import STATUS_PAGES, ProxyHealth

log = logging.getLogger(__name__)

_RETRY = 10.0
"""Seconds until a port somebody else has is tried again."""
_IDLE = 5.0
"""Seconds a client has to ask."""
_REQUEST = 8192
"""Bytes of a request's head at most."""
_CONNECTIONS = 64
"""Clients at a time."""


@dataclass(frozen=True, slots=True)
class ServiceHealthCheck:
    """The health check of one Service."""

    service: Key
    port: int
    endpoints: int
    """Ready endpoints on this node."""


def plan_health_check(service: core_v1.Service, slices: Slices, node_name: str) -> ServiceHealthCheck | None:
    """Return the health check of a Service; None unless its externalTrafficPolicy is Local."""
    spec = service.spec
    meta = service.metadata
    if spec.type != "LoadBalancer" or spec.external_traffic_policy != "Local":
        return None
    if not spec.health_check_node_port:
        return None
    main = spec.ip_families[0] if spec.ip_families else "IPv4"
    # A pod counts once, whichever slices name it.
    near = {
        address
        for item in slices
        for endpoint in item.endpoints
        if endpoint.node_name == node_name and is_ready(endpoint)
        for address in endpoint.addresses[:1]
        if item.address_type == main
    }
    return ServiceHealthCheck(Key(meta.namespace, meta.name), spec.health_check_node_port, len(near))


def health_response(check: ServiceHealthCheck, *, method: str = "GET", healthy: bool = True) -> bytes:
    """Return the HTTP response; `healthy`: the node's rules are up to date."""
    tree = {
        "service": {"namespace": check.service.namespace, "name": check.service.name},
        "localEndpoints": check.endpoints,
        "serviceProxyHealthy": healthy,
    }
    weight = f"X-Load-Balancing-Endpoint-Weight: {check.endpoints}\r\n"
    return _answer(200 if check.endpoints and healthy else 503, tree, weight, method=method)


def _answer(code: int, page: object, more: str = "", *, method: str) -> bytes:
    """Return a response with text, or with JSON of anything else."""
    page = page or "404 page not found\n"
    body = (page if isinstance(page, str) else json.dumps(page)).encode()
    head = (
        f"HTTP/1.1 {code} {HTTPStatus(code).phrase}\r\nX-Content-Type-Options: nosniff\r\n{more}"
        f"Content-Type: {'text/plain; charset=utf-8' if isinstance(page, str) else 'application/json'}\r\n"
        f"Content-Length: {len(body)}\r\nConnection: close\r\n\r\n"
    )
    return head.encode() + (b"" if method == "HEAD" else body)


class HealthCheckServer:
    """
    Listens at the ports of all checks, on every address of the node (`hosts` says otherwise).

    `own` is the proxy's own page at `own_port`, and `status_port` has STATUS_PAGES; 0: it is not served.
    """

    def __init__(
        self,
        own: ProxyHealth | None = None,
        *,
        own_port: int = 0,
        status_port: int = 0,
        hosts: Sequence[str] = (),
    ) -> None:
        self._own = own
        self._own_port = own_port if own else 0
        self._status_port = status_port
        self._hosts = hosts or ((ANY_IPV4, ANY_IPV6) if has_ipv6() else (ANY_IPV4,))
        self._checks: dict[Key, ServiceHealthCheck] = {}
        self._servers: dict[int, asyncio.Server] = {}
        self._changed = asyncio.Event()
        self._clients = FairConnectionLimit(_CONNECTIONS)

    def put(self, service: Key, check: ServiceHealthCheck | None) -> None:
        """Set or remove the health check of a Service."""
        old = self._checks.pop(service, None)
        if check is not None:
            self._checks[service] = check
        if (old.port if old else 0) != (check.port if check else 0):
            self._changed.set()

    @property
    def ports(self) -> Mapping[int, ServiceHealthCheck]:
        """Health checks by port; the API allocates no port twice."""
        return {check.port: check for check in self._checks.values()}

    async def run(self) -> None:
        """Serve until cancelled."""
        try:
            while True:
                self._changed.clear()
                wait = None if await self._listen() else _RETRY
                try:
                    async with asyncio.timeout(wait):
                        await self._changed.wait()
                except TimeoutError:
                    continue
        finally:
            for server in self._servers.values():
                server.close()
            self._servers.clear()

    async def _listen(self) -> bool:
        """Open and close listeners; False if a port is in use."""
        wanted = {port: str(check.service) for port, check in self.ports.items()}
        wanted |= {port: "the proxy itself" for port in (self._own_port, self._status_port) if port}
        for port in self._servers.keys() - wanted.keys():
            self._servers.pop(port).close()
        well = True
        for port in wanted.keys() - self._servers.keys():
            try:
                self._servers[port] = await asyncio.start_server(
                    lambda reader, writer, port=port: self._serve(reader, writer, port),  # type: ignore[misc]  # the default binds it
                    ("127.0.0.1",) if port == self._status_port else self._hosts,
                    port,
                    limit=_REQUEST,
                )
            except OSError as error:
                log.warning("%s: health check port %d: %s", wanted[port], port, error.strerror)
                well = False
        return well

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, port: int) -> None:
        machine = network_of((writer.get_extra_info("peername") or ("",))[0])
        self._clients.add(machine, writer, writer.get_extra_info("socket"))
        try:
            async with asyncio.timeout(_IDLE):
                head = await reader.readuntil(b"\r\n\r\n")
                method, _, rest = head.decode("latin-1").partition(" ")
                writer.write(self._respond(port, method, re.split(r"[ ?]", rest, maxsplit=1)[0]))
                await writer.drain()
        except (OSError, TimeoutError, asyncio.IncompleteReadError, asyncio.LimitOverrunError):
            return
        finally:
            self._clients.pop(machine, writer)
            writer.close()

    def _respond(self, port: int, method: str, path: str) -> bytes:
        if self._own is not None and port == self._own_port:
            return _answer(*self._own.page(path), method=method)
        if port == self._status_port:
            return _answer(200 if path in STATUS_PAGES else 404, STATUS_PAGES.get(path), method=method)
        check = self.ports.get(port)
        if check is None:
            return b""
        healthy = self._own is None or self._own.page("/livez")[0] == HTTPStatus.OK
        return health_response(check, method=method, healthy=healthy)
