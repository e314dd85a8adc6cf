"""
Connections from the API server to a Service's pods: direct, or through the node's stream when there is no route.

A server on the cluster's network (one machine, a LAN with routes) connects to the pod. One that is
not opens a port-forward stream to the pod's node and offers it on a loopback port. So it does where a
node says of its pod that it has an address outside the node's own range: the stream ends in that pod.
"""

import asyncio
import contextlib
import random
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass
from ipaddress import ip_address, ip_network

from edgekube.api.errors import NotFound, ServiceUnavailable
from edgekube.api.helpers.endpoint_slices import SERVICE_NAME_LABEL
from edgekube.api.kinds.core_v1 import NODES, SERVICES
from edgekube.api.kinds.discovery_v1 import ENDPOINT_SLICES
from edgekube.api.resource import Key
from edgekube.apiserver.dialer.allowed_address import resolve_allowed
from edgekube.apiserver.registry.storage import ObjectStorage
from edgekube.lib.errors import EdgekubeError
from edgekube.lib.json_types import JsonObject
from edgekube.transport.base import STDIN, STDOUT, Stream, StreamClosed, StreamGateway, StreamRequest

CONNECT_TIMEOUT_SECONDS = 0.5
MAX_TRIED = 3
"""Pods of one Service that are tried at once: one that is silent says nothing of the others."""
CHUNK = 64 * 1024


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
        """Provide host and port of a ready pod of a Service; raises NotFound, ServiceUnavailable."""
        found = await self.find(namespace, name, port)
        async with self.endpoint(found) as address:
            yield address

    @asynccontextmanager
    async def endpoint(self, endpoint: Endpoint) -> AsyncIterator[tuple[str, int]]:
        """Provide host and port by which a pod is reached."""
        if self._gateway is None or endpoint.pod is None:
            yield await resolve_allowed(endpoint.address, endpoint.port), endpoint.port
            return
        if await self._is_in_pod_range(endpoint) and await _answers(endpoint.address, endpoint.port):
            yield endpoint.address, endpoint.port
            return
        bridge = await asyncio.start_server(lambda r, w: self._carry(endpoint, r, w), "127.0.0.1", 0)
        async with bridge:
            host, port = bridge.sockets[0].getsockname()
            yield host, port

    async def _is_in_pod_range(self, endpoint: Endpoint) -> bool:
        """Whether the address is one that the endpoint's node may give to pods."""
        node = await self._storage.find(NODES, Key("", endpoint.node))
        ranges = (node or {}).get("spec", {}).get("podCIDRs") or ()
        return any(ip_address(endpoint.address) in ip_network(one) for one in ranges)

    async def stream(self, node: str, request: StreamRequest) -> Stream:
        """Open a stream to a node; raises ServiceUnavailable, Timeout."""
        if self._gateway is None:
            raise ServiceUnavailable("this server has no way to nodes")
        return await self._gateway.open(node, request)

    async def find(self, namespace: str, name: str, port: int | str) -> Endpoint:
        """Return a ready pod of a Service; `port` by number or name, "" is the first one."""
        service = await self._storage.find(SERVICES, Key(namespace, name))
        if service is None:
            raise NotFound(f'services "{name}" not found', kind="services", name=name)
        ports = service["spec"].get("ports") or ()
        desired = {str(port)} if port else {str(p["port"]) for p in ports[:1]}
        wanted = next((p for p in ports if desired & {str(p["port"]), p.get("name", "")}), None)
        if wanted is None:
            raise ServiceUnavailable(f'service "{name}" has no port {port}')
        if service["spec"].get("type") == "ExternalName":
            return Endpoint(service["spec"]["externalName"], wanted["port"], is_external_name=True)
        found = [
            endpoint
            for piece in await self._storage.list(ENDPOINT_SLICES, namespace)
            if (piece["metadata"].get("labels") or {}).get(SERVICE_NAME_LABEL) == name
            for endpoint in _ready(piece, wanted.get("name", ""), namespace)
        ]
        if not found:
            raise ServiceUnavailable(f'no endpoints available for service "{name}"', retry_after=1)
        return found[0] if len(found) == 1 else await self._choose(found)

    async def _choose(self, endpoints: Sequence[Endpoint]) -> Endpoint:
        """Return one that answers; where none does so directly, any: the next caller gets another."""
        tried = random.sample(endpoints, min(len(endpoints), MAX_TRIED))
        answers = await asyncio.gather(*map(self._is_reachable, tried))
        return next((one for one, answered in zip(tried, answers, strict=True) if answered), tried[0])

    async def _is_reachable(self, endpoint: Endpoint) -> bool:
        if self._gateway is not None and endpoint.pod is not None:
            return await self._is_in_pod_range(endpoint) and await _answers(endpoint.address, endpoint.port)
        try:
            address = await resolve_allowed(endpoint.address, endpoint.port)
        except ServiceUnavailable:
            return False
        return await _answers(address, endpoint.port)

    async def _carry(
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
            # Whoever connected sees the connection end, and says what that means to it.
            pass
        finally:
            writer.close()


def _ready(piece: JsonObject, port_name: str, namespace: str) -> Iterator[Endpoint]:
    """Yield the ready endpoints of a slice."""
    number = next(
        (p.get("port") for p in piece.get("ports") or () if (p.get("name") or "") == port_name), None
    )
    for one in piece.get("endpoints") or ():
        if number is None or (one.get("conditions") or {}).get("ready") is False or not one.get("addresses"):
            continue
        target = one.get("targetRef") or {}
        pod = Key(namespace, target["name"]) if target.get("kind") == "Pod" else None
        yield Endpoint(one["addresses"][0], number, one.get("nodeName", ""), pod, target.get("uid", ""))


async def _answers(address: str, port: int) -> bool:
    try:
        async with asyncio.timeout(CONNECT_TIMEOUT_SECONDS):
            _, writer = await asyncio.open_connection(address, port)
    except (OSError, TimeoutError):
        return False
    writer.close()
    return True


async def _pump(stream: Stream, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    async def send() -> None:
        while data := await reader.read(CHUNK):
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
        sending.cancel()
        with contextlib.suppress(asyncio.CancelledError, EdgekubeError, OSError):
            await sending
