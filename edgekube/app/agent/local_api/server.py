"""
The local API's process: the API server over a store in memory that the agent fills. It ends when nobody is connected.

Arguments: NODE CREDENTIALS LISTENER-FD AGENT-FD. Everything is read-only, but deleting a pod restarts it.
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
from edgekube.apiserver.base.user import User
from edgekube.apiserver.kubelet import pod_streams
from edgekube.apiserver.server import ApiServer, ApiServerConfig
from edgekube.apiserver.serving.server import QUERY_HEADER, ExtraRoute
from edgekube.hub.uplink.event_reports import event_of
from edgekube.lib.aio import race
from edgekube.lib.json_types import JsonObject
from edgekube.store.memory import MemoryStore
from edgekube.transport.base import NODE_OBJECTS, RESTART, StreamClosed, StreamRequest
from edgekube.transport.pipe import PipeTransport
from edgekube.transport.streams import NodeStreamGateway
from edgekube.transport.topics import Topics
from edgekube.transport.wire import EventReport

ROWS: Mapping[str, AnyResource] = {
    row.plural: row for row in (PODS, NODES, EVENTS, SERVICES, ENDPOINT_SLICES, NAMESPACES)
}
IDLE_SECONDS = 120


class ReadMostlyAuthorizer:
    """Allows reading what the board knows, and pods' streams. Other kinds are refused: they would seem to be empty."""

    def __init__(self) -> None:
        self.was_asked = False

    def allows(self, _user: User, access: AccessRequest) -> bool:
        """Decide; it is the last to be asked."""
        self.was_asked = True
        if access.plural == "pods" and access.subresource:
            return access.subresource in pod_streams.KINDS
        return access.plural in ROWS and access.verb in {"get", "list", "watch"}

    def reason(self, _user: User, _access: AccessRequest) -> str:
        """Return what root needs to know of a refusal."""
        return "a board only shows its own pods, Services, events and Node; ask a server for the rest"


class LocalApi:
    """The API of the node `node`, whose agent is at the other end of `pipe`."""

    def __init__(self, node: str, pipe: PipeTransport) -> None:
        self._node = node
        self._pipe = pipe
        self._gateway = NodeStreamGateway(pipe, Topics(node))
        self._authorizer = ReadMostlyAuthorizer()
        self._routes: dict[str, ExtraRoute] = {}
        config = ApiServerConfig(anonymous=False, authorizers=(self._authorizer,), is_replicated=True)
        self._api = ApiServer(
            MemoryStore(), Schemas.load(), config, gateway=self._gateway, extra_routes=self._routes
        )
        self._stored: dict[str, dict[Key, bytes]] = {}
        self._filled = asyncio.Event()

    async def run(self, listener: socket.socket, context: ssl.SSLContext) -> None:
        """Serve until it is idle, or the agent has ended."""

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
            idle = 0 if self._authorizer.was_asked or open_files() > unconnected else idle + 1
            self._authorizer.was_asked = False

    async def _follow_agent(self) -> None:
        await self._api.ready.wait()
        stream = await self._gateway.open(self._node, StreamRequest(kind=NODE_OBJECTS))
        line = bytearray()
        while frame := await stream.receive():
            line += frame[1]
            if line.endswith(b"\n"):
                await self._take(msgspec.json.decode(line))
                line.clear()
                self._filled.set()

    async def _take(self, changed: Mapping[str, list[JsonObject]]) -> None:
        for plural, trees in changed.items():
            await self._replace(ROWS[plural], map(self._event, trees) if plural == "events" else trees)
        spaces = {"default", *(key.namespace for keys in self._stored.values() for key in keys)} - {""}
        await self._replace(
            NAMESPACES, ({"metadata": {"name": name}, "status": {"phase": "Active"}} for name in spaces)
        )
        self._routes.clear()
        for key in self._stored["pods"]:
            self._routes[f"DELETE /api/v1/namespaces/{key.namespace}/pods/{key.name}"] = partial(
                self._restart, key
            )

    def _event(self, report: object) -> JsonObject:
        tree: JsonObject = msgspec.to_builtins(
            event_of(self._node, msgspec.convert(report, EventReport), scheme=self._api.scheme)
        )
        return tree

    async def _replace(self, row: AnyResource, trees: Iterable[JsonObject]) -> None:
        storage = self._api.services.registry.storage
        before = self._stored.get(row.plural, {})
        wanted = {}
        for tree in trees:
            meta = tree["metadata"]
            meta.pop("resourceVersion", None)
            whole = {"kind": row.kind, "apiVersion": row.api_version, "metadata": meta, **tree}
            wanted[Key(meta.get("namespace", ""), meta["name"])] = msgspec.json.encode(whole)
        self._stored[row.plural] = wanted
        for key in [key for key in before | wanted if before.get(key) != wanted.get(key)]:
            revision = stored.revision if (stored := await storage.read(row, key)) else 0
            if key in wanted:
                await storage.write(row, key, wanted[key], expected=revision, durability=row.durability)
            elif revision:
                await storage.remove(row, key, expected=revision)

    async def _restart(
        self, key: Key, body: bytes, headers: Mapping[str, str], _user: User | None
    ) -> tuple[int, str, bytes]:
        """Restart a pod; TLS has let nobody in but root."""
        if b'"dryRun"' not in body and "dryRun" not in headers[QUERY_HEADER]:
            stream = await self._gateway.open(
                self._node, StreamRequest(kind=RESTART, namespace=key.namespace, pod=key.name)
            )
            try:
                await stream.receive()
            except StreamClosed as error:
                raise BadRequest(error.reason) from error
        # Clients wait until the pod has another uid than this, as a StatefulSet's new one would.
        details = {"name": key.name, "kind": "pods", "uid": "restarted"}
        return (
            200,
            "application/json",
            msgspec.json.encode(
                {"kind": "Status", "apiVersion": "v1", "status": "Success", "details": details}
            ),
        )


async def serve(node: str, credentials: str, *, listener: int, agent: int) -> None:
    """Serve on inherited sockets."""
    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH, cafile=credentials)
    context.verify_mode = ssl.CERT_REQUIRED
    context.load_cert_chain(credentials)
    pipe = PipeTransport(*await asyncio.open_connection(sock=socket.socket(fileno=agent)))
    await LocalApi(node, pipe).run(socket.socket(fileno=listener), context)


def main() -> None:
    """Run. Any user of the board can have this process started: it must not cost pods their memory."""
    logging.basicConfig(level=logging.WARNING, format="%(asctime)s %(levelname).1s local-api: %(message)s")
    logging.getLogger("asyncio").setLevel(logging.CRITICAL)
    Path("/proc/self/oom_score_adj").write_text("1000")
    asyncio.run(serve(sys.argv[1], sys.argv[2], listener=int(sys.argv[3]), agent=int(sys.argv[4])))


if __name__ == "__main__":
    main()
