"""
TCP node ports on the node's own 127.0.0.1, e.g. for a registry at localhost:30500.

They are relayed by this process. Packet rules would need route_localnet on the LAN's interface, by which neighbours
reach all that listens on 127.0.0.1 whenever another program flushes the rules (CVE-2020-8558).
"""

import asyncio
import contextlib
import logging
from collections import Counter
from functools import partial

from edgekube.api.types import core_v1
from edgekube.control.cluster_cache import ClusterCache
from edgekube.control.reconcile import Controller

log = logging.getLogger(__name__)

CONNECTIONS_PER_PORT = 64
PIECE_BYTES = 32 << 10
CONNECT_SECONDS = 10.0
RETRY_SECONDS = 30.0


def plan_localhost_ports(service: core_v1.Service) -> dict[int, tuple[str, int]]:
    """Return the cluster IP and port behind each TCP node port of a Service."""
    return {
        port.node_port: (service.spec.cluster_ip, port.port)
        for port in service.spec.ports
        if port.node_port and port.protocol in {"", "TCP"}
    }


class LocalhostNodePorts:
    """Listens on 127.0.0.1 for each node port. Keys are port numbers."""

    def __init__(self, cache: ClusterCache) -> None:
        self._cache = cache
        self._targets: dict[int, dict[str, tuple[str, int]]] = {}
        """By port and Service uid: a port's new Service may be heard of before its old one is gone."""
        self._servers: dict[int, asyncio.Server] = {}
        self._connections = Counter[int]()
        self._group = asyncio.TaskGroup()

    async def run(self) -> None:
        """Follow Services until cancelled."""
        controller = Controller("localhost-node-ports", self)
        self._cache.services.subscribe(self._service_changed)
        controller.watch(self._cache.services, plan_localhost_ports)
        try:
            async with self._group:
                await controller.run()
        finally:
            for server in self._servers.values():
                server.close()

    async def reconcile(self, port: int) -> float | None:
        """Open or close one port."""
        if not self._targets.get(port):
            if server := self._servers.pop(port, None):
                server.close()
        elif port not in self._servers:
            try:
                accepted = partial(self._accepted, port)
                self._servers[port] = await asyncio.start_server(
                    accepted, "127.0.0.1", port, limit=PIECE_BYTES
                )
            except OSError as error:
                log.debug("node port %d is not served on 127.0.0.1: %s", port, error)
                return RETRY_SECONDS
        return None

    def _service_changed(self, old: core_v1.Service | None, new: core_v1.Service | None) -> None:
        if old is not None:
            for port in plan_localhost_ports(old):
                self._targets.get(port, {}).pop(old.metadata.uid, None)
        if new is not None:
            for port, target in plan_localhost_ports(new).items():
                self._targets.setdefault(port, {})[new.metadata.uid] = target

    def _accepted(self, port: int, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        if self._connections[port] >= CONNECTIONS_PER_PORT:
            writer.close()
            return
        self._connections[port] += 1
        self._group.create_task(self._relay(port, reader, writer))

    async def _relay(self, port: int, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        try:
            for target in tuple(self._targets[port].values())[-1:]:
                async with asyncio.timeout(CONNECT_SECONDS):
                    answers, requests = await asyncio.open_connection(*target, limit=PIECE_BYTES)
                with contextlib.closing(requests):
                    async with asyncio.TaskGroup() as group:
                        group.create_task(_copy(reader, requests))
                        group.create_task(_copy(answers, writer))
        except* OSError as errors:
            log.debug("127.0.0.1:%d: %s", port, errors.exceptions[0])
        finally:
            self._connections[port] -= 1
            writer.close()


async def _copy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    while data := await reader.read(PIECE_BYTES):
        writer.write(data)
        await writer.drain()
    writer.write_eof()
