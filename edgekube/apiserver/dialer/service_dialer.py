"""Connects the API server to the pods of a Service, directly or through their node.

If the server has a route to the pod network, it connects to the pod directly. Otherwise it opens a
port-forward stream to the pod's node and exposes that stream on a loopback port.

The server also uses port forwarding if a node reports a pod address outside the node's own pod CIDRs. A
direct connection to such an address could reach another host, but a port-forward stream can only reach the
pod.
"""

import asyncio
import random
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import asynccontextmanager, closing
from dataclasses import dataclass
from ipaddress import ip_address, ip_network

from edgekube.api.errors import NotFound, ServiceUnavailable
from edgekube.api.helpers.endpoint_slices import SERVICE_NAME_LABEL
from edgekube.api.kinds.core_v1 import NODES, SERVICES
from edgekube.api.kinds.discovery_v1 import ENDPOINT_SLICES
from edgekube.api.resource import Key
from edgekube.apiserver.dialer.allowed_address import resolve_allowed
from edgekube.apiserver.registry.storage import ObjectStorage
from edgekube.lib.aio import cancel_and_wait
from edgekube.lib.errors import EdgekubeError
from edgekube.lib.json_types import JsonObject
from edgekube.lib.net.servers import start_server
from edgekube.lib.tasks import gather, time_limit
from edgekube.protocol.base import STDIN, STDOUT, Stream, StreamClosed, StreamGateway, StreamRequest

CONNECT_TIMEOUT_SECONDS = 0.5
MAX_PROBED_ENDPOINTS = 3
"""The number of a Service's pods that are probed at once. If one does not respond, the others still may."""
CHUNK_BYTES = 64 * 1024


@dataclass(frozen=True, slots=True)
class Endpoint:
    """One pod behind a Service."""

    address: str
    port: int
    node: str = ""
    pod: Key | None = None
    uid: str = ""
    is_external_name: bool = False


class ServiceDialer:
    """Resolves Services to ready pods and connects to them."""

    def __init__(self, storage: ObjectStorage, gateway: StreamGateway | None) -> None:
        self._storage = storage
        self._gateway = gateway

    @asynccontextmanager
    async def service(self, namespace: str, name: str, port: int | str) -> AsyncIterator[tuple[str, int]]:
        """Yield the host and port at which a ready pod of a Service can be reached.

        Args:
            port: The number or name of the Service port, or "" for the first port.

        Raises:
            NotFound: The Service does not exist.
            ServiceUnavailable: The Service has no such port or no ready endpoint.
        """
        endpoint = await self.find(namespace, name, port)
        async with self.endpoint(endpoint) as address:
            yield address

    @asynccontextmanager
    async def endpoint(self, endpoint: Endpoint) -> AsyncIterator[tuple[str, int]]:
        """Yield the host and port at which a pod can be reached.

        This is either the pod's own address or a loopback port that is tunneled to the pod through its node.
        """
        if self._gateway is None or endpoint.pod is None:
            yield await resolve_allowed(endpoint.address, endpoint.port), endpoint.port
            return
        if await self._is_in_pod_range(endpoint) and await _accepts_connections(
            endpoint.address, endpoint.port
        ):
            yield endpoint.address, endpoint.port
            return
        bridge = await start_server(lambda r, w: self._tunnel(endpoint, r, w), "127.0.0.1", port=0)
        # Since Python 3.12, `async with bridge` would also wait until every tunneled connection has closed.
        with closing(bridge):
            host, port = bridge.sockets[0].getsockname()
            yield host, port

    async def _is_in_pod_range(self, endpoint: Endpoint) -> bool:
        """Return True if the address of an endpoint is in the pod CIDRs of its node."""
        node = await self._storage.find(NODES, Key("", endpoint.node))
        cidrs = (node or {}).get("spec", {}).get("podCIDRs") or ()
        return any(ip_address(endpoint.address) in ip_network(one) for one in cidrs)

    async def stream(self, node: str, request: StreamRequest) -> Stream:
        """Open a stream through which the API server can reach a pod on the given node.

        Raises:
            ServiceUnavailable: The stream could not be opened.
            Timeout: The node did not respond in time.
        """
        if self._gateway is None:
            raise ServiceUnavailable(
                "cannot reach the Service's pod through its node: this API server is not configured "
                "to open streams to nodes"
            )
        return await self._gateway.open(node, request)

    async def find(self, namespace: str, name: str, port: int | str) -> Endpoint:
        """Select a ready endpoint of a Service.

        Args:
            port: The number or name of the Service port, or "" for the first port.

        Raises:
            NotFound: The Service does not exist.
            ServiceUnavailable: The Service has no such port or no ready endpoint.
        """
        endpoints = await self._ready_endpoints(namespace, name, port=port)
        return endpoints[0] if len(endpoints) == 1 else await self._choose(endpoints)

    async def _ready_endpoints(self, namespace: str, name: str, *, port: int | str) -> Sequence[Endpoint]:
        """Return at least one endpoint. The decoded Service can be large, and is freed before any probe."""
        service = await self._storage.find(SERVICES, Key(namespace, name))
        if service is None:
            raise NotFound(f'services "{name}" not found', kind="services", name=name)
        ports = service["spec"].get("ports") or ()
        desired = {str(port)} if port else {str(p["port"]) for p in ports[:1]}
        service_port = next((p for p in ports if desired & {str(p["port"]), p.get("name", "")}), None)
        if service_port is None:
            raise ServiceUnavailable(f'service "{name}" has no port {port}')
        if service["spec"].get("type") == "ExternalName":
            return [Endpoint(service["spec"]["externalName"], service_port["port"], is_external_name=True)]
        endpoints = [
            endpoint
            for endpoint_slice in await self._storage.list(ENDPOINT_SLICES, namespace)
            if (endpoint_slice["metadata"].get("labels") or {}).get(SERVICE_NAME_LABEL) == name
            for endpoint in _ready(endpoint_slice, service_port.get("name", ""), namespace)
        ]
        if not endpoints:
            raise ServiceUnavailable(f'no endpoints available for service "{name}"', retry_after=1)
        return endpoints

    async def _choose(self, endpoints: Sequence[Endpoint]) -> Endpoint:
        """Return a Service endpoint that the API server can reach without port forwarding.

        At most `MAX_PROBED_ENDPOINTS` random endpoints are tested. If none is reachable, return one of them.
        """
        tried = random.sample(endpoints, min(len(endpoints), MAX_PROBED_ENDPOINTS))
        reachable = await gather(*map(self._is_reachable, tried))
        return next((one for one, answered in zip(tried, reachable, strict=True) if answered), tried[0])

    async def _is_reachable(self, endpoint: Endpoint) -> bool:
        if self._gateway is not None and endpoint.pod is not None:
            return await self._is_in_pod_range(endpoint) and await _accepts_connections(
                endpoint.address, endpoint.port
            )
        try:
            address = await resolve_allowed(endpoint.address, endpoint.port)
        except ServiceUnavailable:
            return False
        return await _accepts_connections(address, endpoint.port)

    async def _tunnel(
        self, endpoint: Endpoint, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        assert self._gateway is not None
        assert endpoint.pod is not None
        stream_request = StreamRequest(
            kind="portforward",
            namespace=endpoint.pod.namespace,
            pod=endpoint.pod.name,
            uid=endpoint.uid,
            port=endpoint.port,
        )
        try:
            stream = await self._gateway.open(endpoint.node, stream_request)
            try:
                await _pump(stream, reader, writer)
            finally:
                await stream.close()
        except (EdgekubeError, OSError):
            # The client sees the connection close and reports the error itself.
            pass
        finally:
            writer.close()


def _ready(endpoint_slice: JsonObject, port_name: str, namespace: str) -> Iterator[Endpoint]:
    """Yield the ready endpoints of an EndpointSlice."""
    number = next(
        (p.get("port") for p in endpoint_slice.get("ports") or () if (p.get("name") or "") == port_name), None
    )
    for endpoint in endpoint_slice.get("endpoints") or ():
        if (
            number is None
            or (endpoint.get("conditions") or {}).get("ready") is False
            or not endpoint.get("addresses")
        ):
            continue
        target = endpoint.get("targetRef") or {}
        pod = Key(namespace, target["name"]) if target.get("kind") == "Pod" else None
        yield Endpoint(
            endpoint["addresses"][0], number, endpoint.get("nodeName", ""), pod, target.get("uid", "")
        )


async def _accepts_connections(address: str, port: int) -> bool:
    try:
        async with time_limit(CONNECT_TIMEOUT_SECONDS):
            _, writer = await asyncio.open_connection(address, port)
    except (OSError, TimeoutError):
        return False
    writer.close()
    return True


async def _pump(stream: Stream, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    async def send() -> None:
        while data := await reader.read(CHUNK_BYTES):
            await stream.send(STDIN, data)
        await stream.send(STDIN, b"")

    sending = asyncio.create_task(send(), name="dial-send")
    try:
        while (frame := await stream.receive()) is not None:
            if frame[0] == STDOUT and not frame[1]:
                break
            if frame[0] == STDOUT:
                writer.write(frame[1])
                await writer.drain()
    except StreamClosed:
        return
    finally:
        await cancel_and_wait(sending)
