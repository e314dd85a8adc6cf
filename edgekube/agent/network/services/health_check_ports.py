"""Serve the `healthCheckNodePort` of Services for external load balancers.

The responses match those of kube-proxy. On any path, the status is 200 if the node has endpoints and 503 if
it has none. The body contains the number of endpoints as JSON.

This module also serves the proxy's own health endpoint (see `proxy_health`). While the proxy is unhealthy,
every Service is reported as unhealthy.
"""

import asyncio
import json
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from http import HTTPStatus

from edgekube.agent.network.services.endpoints import Slices, is_ready
from edgekube.agent.network.services.proxy_health import STATUS_PAGES, ProxyHealth
from edgekube.api.resource import Key
from edgekube.api.types import core_v1
from edgekube.host.network.base import ANY_IPV4, ANY_IPV6
from edgekube.host.network.sysctl import has_ipv6
from edgekube.lib.aio import wait_for_event
from edgekube.lib.net.connection_limit import FairConnectionLimit, network_of
from edgekube.lib.net.servers import start_server
from edgekube.lib.problems import Problem
from edgekube.lib.supervisor import current_problems
from edgekube.lib.tasks import time_limit

_RETRY_SECONDS = 10.0
"""The delay before another attempt to open a port that is in use."""
_REQUEST_TIMEOUT_SECONDS = 5.0
"""The time that a client has to send its request."""
_MAX_REQUEST_BYTES = 8192
"""The maximum size of the request line and headers."""
_MAX_CONNECTIONS = 64
"""The maximum number of concurrent clients."""


@dataclass(frozen=True, slots=True)
class ServiceHealthCheck:
    """The health check that a Service serves on its healthCheckNodePort."""

    service: Key
    port: int
    endpoints: int
    """The number of ready endpoints on this node."""


def plan_health_check(service: core_v1.Service, slices: Slices, node_name: str) -> ServiceHealthCheck | None:
    """Return the health check of a Service on this node.

    Args:
        service: The Service.
        slices: All EndpointSlices of the Service.
        node_name: The name of this node.

    Returns:
        The health check, or None unless the Service is a LoadBalancer with `externalTrafficPolicy: Local` and
        a health check port.
    """
    spec = service.spec
    meta = service.metadata
    if spec.type != "LoadBalancer" or spec.external_traffic_policy != "Local":
        return None
    if not spec.health_check_node_port:
        return None
    primary_family = spec.ip_families[0] if spec.ip_families else "IPv4"
    # Count each pod once, even if several slices list it.
    local_addresses = {
        address
        for item in slices
        for endpoint in item.endpoints
        if endpoint.node_name == node_name and is_ready(endpoint)
        for address in endpoint.addresses[:1]
        if item.address_type == primary_family
    }
    return ServiceHealthCheck(
        Key(meta.namespace, meta.name), spec.health_check_node_port, len(local_addresses)
    )


def health_response(check: ServiceHealthCheck, *, method: str = "GET", healthy: bool = True) -> bytes:
    """Build the HTTP response to a health check request.

    Args:
        check: The health check of the Service.
        method: The HTTP method of the request. The response to HEAD has no body.
        healthy: Whether the node's packet rules are up to date.
    """
    body = {
        "service": {"namespace": check.service.namespace, "name": check.service.name},
        "localEndpoints": check.endpoints,
        "serviceProxyHealthy": healthy,
    }
    weight = f"X-Load-Balancing-Endpoint-Weight: {check.endpoints}\r\n"
    return _http_response(200 if check.endpoints and healthy else 503, body, weight, method=method)


def _http_response(code: int, page: object, extra_headers: str = "", *, method: str) -> bytes:
    """Build an HTTP response. A string is sent as plain text, and anything else as JSON."""
    page = page or "404 page not found\n"
    body = (page if isinstance(page, str) else json.dumps(page)).encode()
    head = (
        f"HTTP/1.1 {code} {HTTPStatus(code).phrase}\r\nX-Content-Type-Options: nosniff\r\n{extra_headers}"
        f"Content-Type: {'text/plain; charset=utf-8' if isinstance(page, str) else 'application/json'}\r\n"
        f"Content-Length: {len(body)}\r\nConnection: close\r\n\r\n"
    )
    return head.encode() + (b"" if method == "HEAD" else body)


class HealthCheckServer:
    """The HTTP server for the health check ports of all Services and of the proxy itself."""

    def __init__(
        self,
        own: ProxyHealth | None = None,
        *,
        own_port: int = 0,
        status_port: int = 0,
        hosts: Sequence[str] = (),
    ) -> None:
        """Create the HTTP server for health checks.

        Args:
            own: The health state of the service proxy itself.
            own_port: The port on which the service proxy's own health is served, or 0 to disable it.
            status_port: The loopback port of the kube-proxy-compatible status pages, or 0 to disable it.
            hosts: The addresses to listen on. The default is all addresses of the node.
        """
        self._own = own
        self._own_port = own_port if own else 0
        self._status_port = status_port
        self._hosts = hosts or ((ANY_IPV4, ANY_IPV6) if has_ipv6() else (ANY_IPV4,))
        self._checks: dict[Key, ServiceHealthCheck] = {}
        self._servers: dict[int, asyncio.Server] = {}
        self._changed = asyncio.Event()
        self._clients = FairConnectionLimit(_MAX_CONNECTIONS)

    def put(self, service: Key, check: ServiceHealthCheck | None) -> None:
        """Set the healthCheckNodePort health check of a Service, or remove it if `check` is None."""
        old = self._checks.pop(service, None)
        if check is not None:
            self._checks[service] = check
        if (old.port if old else 0) != (check.port if check else 0):
            self._changed.set()

    @property
    def ports(self) -> Mapping[int, ServiceHealthCheck]:
        """The Services' health checks, keyed by port.

        The keys are unique, because the API server never allocates a port twice.
        """
        return {check.port: check for check in self._checks.values()}

    async def run(self) -> None:
        """Serve the Services' healthCheckNodePort health checks until canceled."""
        try:
            while True:
                self._changed.clear()
                wait = None if await self._listen() else _RETRY_SECONDS
                await wait_for_event(self._changed, wait)
        finally:
            for server in self._servers.values():
                server.close()
            self._servers.clear()

    async def _listen(self) -> bool:
        """Open and close the listening sockets for health checks. Return False if one cannot open."""
        desired = {port: str(check.service) for port, check in self.ports.items()}
        desired |= {port: "the proxy itself" for port in (self._own_port, self._status_port) if port}
        for port in self._servers.keys() - desired.keys():
            self._servers.pop(port).close()
        failed = []
        for port in desired.keys() - self._servers.keys():
            try:
                self._servers[port] = await start_server(
                    partial(self._serve, port=port),
                    ("127.0.0.1",) if port == self._status_port else self._hosts,
                    port=port,
                    limit=_MAX_REQUEST_BYTES,
                )
            except OSError as error:
                message = f"Cannot open the health check port {port} for {desired[port]}: {error.strerror}"
                failed.append(
                    Problem(reason="HealthCheckPortInUse", message=message, values={"port": str(port)})
                )
        current_problems().update("health-check-ports", failed)
        return not failed

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, port: int) -> None:
        machine = network_of((writer.get_extra_info("peername") or ("",))[0])
        self._clients.add(machine, writer, writer.get_extra_info("socket"))
        try:
            async with time_limit(_REQUEST_TIMEOUT_SECONDS):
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
            return _http_response(*self._own.page(path), method=method)
        if port == self._status_port:
            return _http_response(200 if path in STATUS_PAGES else 404, STATUS_PAGES.get(path), method=method)
        check = self.ports.get(port)
        if check is None:
            return b""
        healthy = self._own is None or self._own.page("/livez")[0] == HTTPStatus.OK
        return health_response(check, method=method, healthy=healthy)
