"""
TCP node ports on the node's own 127.0.0.1, e.g. for a registry at localhost:30500.

They are relayed by this process. Packet rules would need route_localnet on the LAN's interface, by which neighbours
reach all that listens on 127.0.0.1 whenever another program flushes the rules (CVE-2020-8558).
"""

import asyncio
import logging
import socket
from functools import partial

from edgekube.api.types import core_v1
from edgekube.control.cluster_cache import ClusterCache
from edgekube.control.reconcile import Controller
from edgekube.lib.aio import drop
from edgekube.proxy.port_relay import connect_socket, relay_tcp

log = logging.getLogger(__name__)

CONNECTIONS_PER_PORT = 64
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
        self._relays: dict[int, tuple[socket.socket, asyncio.Task[None]]] = {}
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
            for listener, _ in self._relays.values():
                listener.close()

    async def reconcile(self, port: int) -> float | None:
        """Open or close one port."""
        if not self._targets.get(port):
            if port in self._relays:
                listener, task = self._relays.pop(port)
                with listener:
                    await drop(task)
        elif port not in self._relays:
            try:
                listener = socket.create_server(("127.0.0.1", port))
            except OSError as error:
                log.debug("node port %d is not served on 127.0.0.1: %s", port, error)
                return RETRY_SECONDS
            relay = relay_tcp(listener, partial(self._connect, port), max_clients=CONNECTIONS_PER_PORT)
            self._relays[port] = (listener, self._group.create_task(relay))
        return None

    def _service_changed(self, old: core_v1.Service | None, new: core_v1.Service | None) -> None:
        if old is not None:
            for port in plan_localhost_ports(old):
                self._targets.get(port, {}).pop(old.metadata.uid, None)
        if new is not None:
            for port, target in plan_localhost_ports(new).items():
                self._targets.setdefault(port, {})[new.metadata.uid] = target

    async def _connect(self, port: int) -> socket.socket:
        if not self._targets[port]:
            raise ConnectionError(f"node port {port} has no Service")
        *_, target = self._targets[port].values()
        upstream = socket.socket(socket.AF_INET6 if ":" in target[0] else socket.AF_INET)
        return await connect_socket(upstream, target, timeout_seconds=CONNECT_SECONDS)
