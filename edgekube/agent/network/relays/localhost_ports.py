"""Serve TCP node ports on 127.0.0.1, for example for a registry at localhost:30500.

The agent relays these connections in user space. Packet rules would need `route_localnet` on the LAN
interface. With that setting, other hosts on the LAN could reach everything that listens on 127.0.0.1 whenever
another program flushes the rules (CVE-2020-8558).
"""

import logging
import socket
from collections.abc import Callable

from edgekube.agent.network.relays.relay import PortRelays, connect_socket
from edgekube.agent.state.cluster_cache import ClusterCache
from edgekube.api.types import core_v1
from edgekube.client.control.reconcile import Controller
from edgekube.lib.net.hosts import socket_family

log = logging.getLogger(__name__)

CONNECTIONS_PER_PORT = 64
CONNECT_SECONDS = 10.0
RETRY_SECONDS = 10.0


def plan_localhost_ports(service: core_v1.Service) -> dict[int, tuple[str, int]]:
    """Map each TCP node port of a Service to its cluster IP and Service port."""
    return {
        port.node_port: (service.spec.cluster_ip, port.port)
        for port in service.spec.ports
        if port.node_port and port.protocol in {"", "TCP"}
    }


class LocalhostNodePorts:
    """The controller that listens on 127.0.0.1 for each node port.

    Its work queue is keyed by port number.
    """

    def __init__(self, cache: ClusterCache, *, may_listen: Callable[[core_v1.Service, int], bool]) -> None:
        self._may_listen = may_listen
        self._targets: dict[int, dict[str, core_v1.Service]] = {}
        """The Services by node port and UID.

        The event for a port's new Service may arrive before the deletion of its old Service.
        """
        self._relays = PortRelays(self._connect, max_clients=CONNECTIONS_PER_PORT)
        self._controller = Controller("localhost-node-ports", self)
        cache.services.subscribe(self._service_changed)
        self._controller.watch(cache.services, plan_localhost_ports)

    async def run(self) -> None:
        """Watch Services and relay connections to their node ports on 127.0.0.1 until canceled."""
        for port in self._targets:
            self._controller.queue.add(port)
        async with self._relays.running():
            await self._controller.run()

    async def reconcile(self, port: int) -> float | None:
        """Open or close the listener for one node port on 127.0.0.1.

        Returns:
            The seconds until the next attempt if the port cannot be opened, otherwise None.
        """
        if not self._targets.get(port):
            await self._relays.stop(port)
        elif port not in self._relays.ports:
            if not all(self._may_listen(each, port) for each in self._targets[port].values()):
                return RETRY_SECONDS
            try:
                listener = socket.create_server(("127.0.0.1", port))
            except OSError as error:
                log.debug("node port %d is not served on 127.0.0.1: %s", port, error)
                return RETRY_SECONDS
            self._relays.start(port, listener)
        return None

    def _service_changed(self, old: core_v1.Service | None, new: core_v1.Service | None) -> None:
        if old is not None:
            for port in plan_localhost_ports(old):
                self._targets.get(port, {}).pop(old.metadata.uid, None)
        if new is not None:
            for port in plan_localhost_ports(new):
                self._targets.setdefault(port, {})[new.metadata.uid] = new

    async def _connect(self, port: int) -> socket.socket:
        if not self._targets[port]:
            raise ConnectionError(f"cannot relay the connection, because no Service uses node port {port}")
        *_, service = self._targets[port].values()
        target = plan_localhost_ports(service)[port]
        upstream = socket.socket(socket_family(target[0]))
        return await connect_socket(upstream, target, timeout_seconds=CONNECT_SECONDS)
