"""The process that serves a node's local Kubernetes API.

It runs an API server on an in-memory store, which the agent fills with the node's objects. The API is
read-only, except that deleting a pod restarts it. The process exits when it has been idle for a while.

The command-line arguments are NODE CREDENTIALS LISTENER-FD AGENT-FD.
"""

import asyncio
import logging
import socket
import ssl
import sys
from collections.abc import Iterable, Mapping
from functools import partial
from pathlib import Path

import msgspec

from edgekube.api.errors import BadRequest
from edgekube.api.kinds.core_v1 import EVENTS, NAMESPACES, NODES, PODS, SERVICES
from edgekube.api.kinds.discovery_v1 import ENDPOINT_SLICES
from edgekube.api.resource import AnyResource, Key
from edgekube.api.schema import Schemas
from edgekube.apiserver.base.authorization import AccessRequest
from edgekube.apiserver.base.request import Request, Response
from edgekube.apiserver.base.routes import (
    Audience,
    Route,
    json_response,
)
from edgekube.apiserver.base.user import User
from edgekube.apiserver.kubelet import pod_streams
from edgekube.apiserver.server import ApiServer, ApiServerConfig
from edgekube.apiserver.store.memory import MemoryStore
from edgekube.lib.aio import race
from edgekube.lib.json_types import JsonObject
from edgekube.lib.net.tls import verifying_context
from edgekube.protocol.base import NODE_OBJECTS, RESTART, StreamClosed, StreamRequest
from edgekube.protocol.events import event_of
from edgekube.protocol.pipe import PipeTransport
from edgekube.protocol.streams import NodeStreamGateway
from edgekube.protocol.topics import Topics
from edgekube.protocol.wire import EventReport

RESOURCES: Mapping[str, AnyResource] = {
    resource.plural: resource for resource in (PODS, NODES, EVENTS, SERVICES, ENDPOINT_SLICES, NAMESPACES)
}
IDLE_SECONDS = 120


class ReadMostlyAuthorizer:
    """Authorizes requests to the Kubernetes API that a node serves locally for offline use of kubectl.

    It allows reading the resource types that the agent provides, and opening streams such as logs and exec to
    the node's pods. Other resource types are forbidden, because an empty list would wrongly suggest that the
    cluster has no such objects.
    """

    def __init__(self) -> None:
        self.was_used = False

    def allows(self, _user: User, access: AccessRequest) -> bool:
        """Return True if the node's local Kubernetes API allows the request.

        No other authorizer is consulted after this one.
        """
        self.was_used = True
        if access.plural == "pods" and access.subresource:
            return access.subresource in pod_streams.KINDS
        return access.plural in RESOURCES and access.verb in {"get", "list", "watch"}

    def reason(self, _user: User, _access: AccessRequest) -> str:
        """Return the message for a request that the node's local Kubernetes API forbids."""
        return (
            "a node's local API serves only that node's pods, Services, events and Node object. Use "
            "a server for other resources"
        )


class LocalApi:
    """The Kubernetes API that a node serves locally, even while it is offline.

    It receives the node's objects from the agent through `pipe`.
    """

    def __init__(self, node: str, pipe: PipeTransport) -> None:
        self._node = node
        self._pipe = pipe
        self._gateway = NodeStreamGateway(pipe, Topics(node))
        self._authorizer = ReadMostlyAuthorizer()
        config = ApiServerConfig(anonymous=False, authorizers=(self._authorizer,), is_replicated=True)
        self._api = ApiServer(MemoryStore(), Schemas.load(), config, gateway=self._gateway)
        self._stored: dict[str, dict[Key, bytes]] = {}
        self._filled = asyncio.Event()

    async def run(self, listener: socket.socket, context: ssl.SSLContext) -> None:
        """Serve the node's local Kubernetes API until it becomes idle or the agent exits.

        The API is idle after IDLE_SECONDS without use.
        """

        async def serve() -> None:
            await self._filled.wait()
            await race(self._api.serve([listener], context), self._until_idle())

        await race(self._pipe.run(), self._gateway.run(), self._api.run(), self._follow_agent(), serve())

    async def _until_idle(self) -> None:
        def open_files() -> int:
            return sum(1 for _ in Path("/proc/self/fd").iterdir())

        unconnected = open_files()
        idle = 0
        while idle < IDLE_SECONDS:
            await asyncio.sleep(1)
            unconnected = min(unconnected, open_files())
            idle = 0 if self._authorizer.was_used or open_files() > unconnected else idle + 1
            self._authorizer.was_used = False

    async def _follow_agent(self) -> None:
        await self._api.ready.wait()
        stream = await self._gateway.open(self._node, StreamRequest(kind=NODE_OBJECTS))
        line = bytearray()
        while frame := await stream.receive():
            line += frame[1]
            if line.endswith(b"\n"):
                await self._apply_update(msgspec.json.decode(line))
                line.clear()
                self._filled.set()

    async def _apply_update(self, changed: Mapping[str, list[JsonObject]]) -> None:
        """Store the Kubernetes objects that the agent sent, grouped by resource name.

        This method also rebuilds the list of namespaces and registers an HTTP DELETE route for each pod. Only
        the control plane can remove a pod, so this API handles `kubectl delete pod` by restarting the pod.
        """
        for plural, trees in changed.items():
            await self._replace(RESOURCES[plural], map(self._event, trees) if plural == "events" else trees)
        namespaces = {"default", *(key.namespace for keys in self._stored.values() for key in keys)} - {""}
        await self._replace(
            NAMESPACES, ({"metadata": {"name": name}, "status": {"phase": "Active"}} for name in namespaces)
        )
        routes = self._api.routes
        routes.remove(*routes)
        for key in self._stored["pods"]:
            path = PODS.path(key.namespace, key.name)
            # Only root has a client certificate for this API.
            routes.add(
                Route("DELETE", path, handler=partial(self._restart, key), allow=Audience.AUTHENTICATED)
            )

    def _event(self, report: object) -> JsonObject:
        tree: JsonObject = msgspec.to_builtins(
            event_of(self._node, msgspec.convert(report, EventReport), scheme=self._api.scheme)
        )
        return tree

    async def _replace(self, resource: AnyResource, trees: Iterable[JsonObject]) -> None:
        """Replace all objects of one resource in the in-memory store with the objects in `trees`."""
        storage = self._api.services.registry.storage
        previous = self._stored.get(resource.plural, {})
        desired = {}
        for tree in trees:
            meta = tree["metadata"]
            meta.pop("resourceVersion", None)
            whole = {"kind": resource.kind, "apiVersion": resource.api_version, "metadata": meta, **tree}
            desired[Key(meta.get("namespace", ""), meta["name"])] = msgspec.json.encode(whole)
        self._stored[resource.plural] = desired
        for key in [key for key in previous | desired if previous.get(key) != desired.get(key)]:
            revision = stored.revision if (stored := await storage.read(resource, key)) else 0
            if key in desired:
                await storage.write(
                    resource, key, desired[key], expected=revision, durability=resource.durability
                )
            elif revision:
                await storage.remove(resource, key, expected=revision)

    async def _restart(self, key: Key, request: Request) -> Response:
        """Restart a pod in response to a DELETE request to the node's local Kubernetes API."""
        if b'"dryRun"' not in request.body and "dryRun" not in request.query:
            stream = await self._gateway.open(
                self._node, StreamRequest(kind=RESTART, namespace=key.namespace, pod=key.name)
            )
            try:
                await stream.receive()
            except StreamClosed as error:
                raise BadRequest(error.reason) from error
        # Return a UID that differs from the pod's. A client that waits for the deletion then treats the pod
        # as already replaced, as with a StatefulSet.
        details = {"name": key.name, "kind": "pods", "uid": "restarted"}
        return json_response({"kind": "Status", "apiVersion": "v1", "status": "Success", "details": details})


async def serve(node: str, credentials: str, *, listener: int, agent: int) -> None:
    """Serve the Kubernetes API that lets root use kubectl on an offline node.

    The sockets are inherited from the agent, which starts this process.

    Args:
        node: The name of the node.
        credentials: The path of the PEM file with the key, the certificate and the CA certificate.
        listener: The file descriptor of the listening socket.
        agent: The file descriptor of the socket that is connected to the agent.
    """
    context = verifying_context(ssl.Purpose.CLIENT_AUTH, cafile=credentials)
    context.verify_mode = ssl.CERT_REQUIRED
    context.load_cert_chain(credentials)
    pipe = PipeTransport(*await asyncio.open_connection(sock=socket.socket(fileno=agent)))
    await LocalApi(node, pipe).run(socket.socket(fileno=listener), context)


def main() -> None:
    """Run the process that serves the node's local Kubernetes API."""
    logging.basicConfig(level=logging.WARNING, format="%(asctime)s %(levelname).1s local-api: %(message)s")
    logging.getLogger("asyncio").setLevel(logging.CRITICAL)
    asyncio.run(serve(sys.argv[1], sys.argv[2], listener=int(sys.argv[3]), agent=int(sys.argv[4])))


if __name__ == "__main__":
    main()
