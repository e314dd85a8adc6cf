"""Publish a local cluster's ports on a host address, like `docker run --publish`.

`edgekube up` runs the cluster in its own network namespace, to which the host has no route. For each node
port, load balancer port and Ingress port, this controller therefore listens on the host and relays
connections to a node.
"""

import contextlib
import logging
import socket
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass
from typing import NamedTuple

from edgekube.agent.network.relays.relay import PortRelays, connect_socket
from edgekube.api.helpers.conditions import has_condition
from edgekube.api.types import core_v1, networking_v1
from edgekube.client.control.events import EventRecorder
from edgekube.client.control.object_cache import Lister
from edgekube.client.control.reconcile import Controller
from edgekube.lib.net.hosts import socket_family
from edgekube.lib.problems import Problem
from edgekube.lib.supervisor import current_problems

log = logging.getLogger(__name__)

HTTP_PORT = 80
HTTPS_PORT = 443
MAX_CLIENTS_PER_PORT = 512
CONNECT_TIMEOUT_SECONDS = 3.0
RETRY_SECONDS = 10.0
_SOCKET_TYPES = {"TCP": socket.SOCK_STREAM, "UDP": socket.SOCK_DGRAM}
_ALL_PORTS = "all"


class HostPort(NamedTuple):
    """A port on the host. The protocol is TCP or UDP."""

    protocol: str
    number: int


@dataclass(frozen=True, slots=True)
class PortTarget:
    """The addresses inside a local cluster to which a host port's connections are relayed."""

    upstreams: tuple[tuple[str, int], ...]
    """IP addresses and ports inside the sandbox, in the order in which they are tried."""
    owner: core_v1.Service | networking_v1.Ingress | None = None
    """The object that gets an event if the port cannot be opened."""


def plan_published_ports(
    services: Iterable[core_v1.Service],
    ingresses: Iterable[networking_v1.Ingress],
    *,
    nodes: Iterable[core_v1.Node],
) -> dict[HostPort, PortTarget]:
    """Return the ports to open on the host.

    Load balancers and Ingresses are published once they have an address in their status. If a load balancer
    and an Ingress need the same port, the load balancer gets it. Nodes apply the same precedence.

    Args:
        nodes: The nodes whose internal IP addresses can receive the relayed connections. Ready nodes are
            tried first.
    """
    addresses = _node_addresses(nodes)
    ports: dict[HostPort, PortTarget] = {}
    for ingress in ingresses:
        if ingress.status.load_balancer and ingress.status.load_balancer.ingress:
            for number in (HTTP_PORT, HTTPS_PORT) if ingress.spec.tls else (HTTP_PORT,):
                upstreams = tuple((address, number) for address in addresses)
                ports[HostPort("TCP", number)] = PortTarget(upstreams, ingress)
    for service in services:
        ports.update(_service_ports(service, addresses))
    return ports


def _node_addresses(nodes: Iterable[core_v1.Node]) -> list[str]:
    """Return the internal addresses of all nodes, with those of Ready nodes first."""

    def is_not_ready(node: core_v1.Node) -> bool:
        return not has_condition(node.status.conditions, "Ready")

    ordered = sorted(nodes, key=is_not_ready)
    return [each.address for node in ordered for each in node.status.addresses if each.type == "InternalIP"]


def _service_ports(
    service: core_v1.Service, node_addresses: list[str]
) -> Iterator[tuple[HostPort, PortTarget]]:
    families = service.spec.ip_families or ("IPv4",)
    addresses = [each for each in node_addresses if ("IPv6" if ":" in each else "IPv4") in families]
    has_load_balancer = bool(service.status.load_balancer and service.status.load_balancer.ingress)
    for port in service.spec.ports:
        protocol = port.protocol or "TCP"
        if protocol not in _SOCKET_TYPES:
            continue
        target = PortTarget(((service.spec.cluster_ip, port.port),), service)
        if port.node_port:
            target = PortTarget(tuple((address, port.node_port) for address in addresses), service)
            yield HostPort(protocol, port.node_port), target
        if has_load_balancer:
            yield HostPort(protocol, port.port), target


class PortPublisher:
    """Opens and closes listening sockets on the host to match the Services and Ingresses.

    Args:
        address: The IP address of the host on which the ports are opened.
        sandbox_socket: Creates a socket inside the network namespace in which `edgekube up` runs the cluster.
            It takes an address family and a socket type.
        fixed_ports: Ports that are always published, such as that of the dashboard.
    """

    def __init__(
        self,
        address: str,
        sandbox_socket: Callable[[int, int], socket.socket],
        *,
        services: Lister[core_v1.Service],
        ingresses: Lister[networking_v1.Ingress],
        nodes: Lister[core_v1.Node],
        events: EventRecorder,
        fixed_ports: Mapping[HostPort, PortTarget],
    ) -> None:
        self._address = address
        self._sandbox_socket = sandbox_socket
        self._services = services
        self._ingresses = ingresses
        self._nodes = nodes
        self._events = events
        self._fixed_ports = fixed_ports
        self._targets: dict[HostPort, PortTarget] = {}
        self._relays = PortRelays(self._connect, max_clients=MAX_CLIENTS_PER_PORT)
        self._failed: set[HostPort] = set()
        self._controller: Controller[str] = Controller("published-ports", self)
        for source in (self._services, self._ingresses, self._nodes):
            self._controller.watch(source, lambda _: [_ALL_PORTS])

    async def run(self) -> None:
        """Publish the local cluster's ports on the host until the task is canceled."""
        self._controller.queue.add(_ALL_PORTS)
        async with self._relays.running():
            await self._controller.run()

    async def reconcile(self, key: str) -> float | None:
        """Open and close the host's listening ports to match the Services and Ingresses.

        Returns:
            The seconds until the next attempt if a port could not be opened, otherwise None.
        """
        del key
        planned = plan_published_ports(self._services, self._ingresses, nodes=self._nodes)
        self._targets = {**planned, **self._fixed_ports}
        for port in self._relays.ports - self._targets.keys():
            await self._relays.stop(port)
        failed = {}
        for port in self._targets.keys() - self._relays.ports:
            try:
                self._open(port)
            except OSError as error:
                failed[port] = Problem(
                    reason="PortNotPublished",
                    message=self._report(port, error),
                    values={"port": str(port.number)},
                )
        self._failed = set(failed)
        current_problems().update(
            "published-ports", (each for port, each in failed.items() if self._targets[port].owner)
        )
        return RETRY_SECONDS if failed else None

    def _open(self, port: HostPort) -> None:
        self._relays.start(port, bind_host_port(self._address, port))
        log.info("published port %d/%s on %s", port.number, port.protocol, self._address)

    def _report(self, port: HostPort, error: OSError) -> str:
        message = (
            f"Port {port.number}/{port.protocol} cannot be opened on the host's {self._address}: "
            f"{error.strerror}. Choose another port, stop the program that uses it, or start the "
            "cluster with another --publish-address, such as 127.0.0.2."
        )
        if (owner := self._targets[port].owner) is not None:
            self._events.warning(owner, "PublishPortFailed", message)
        if port not in self._failed:
            log.warning("%s", message)
        return message

    async def _connect(self, port: HostPort) -> socket.socket:
        for address, number in self._targets.get(port, PortTarget(())).upstreams:
            with contextlib.suppress(OSError):
                upstream = self._sandbox_socket(socket_family(address), _SOCKET_TYPES[port.protocol])
                return await connect_socket(
                    upstream, (address, number), timeout_seconds=CONNECT_TIMEOUT_SECONDS
                )
        raise ConnectionError(f"no node accepts connections for port {port.number}")


def bind_host_port(address: str, port: HostPort) -> socket.socket:
    """Return a socket that is bound to a port of an IP address. A TCP socket is also listening.

    Raises:
        OSError: The port is in use, or the address does not belong to this machine.
    """
    if port.protocol == "TCP":
        return socket.create_server((address, port.number), family=socket_family(address))
    with contextlib.ExitStack() as cleanup:
        listener = cleanup.enter_context(socket.socket(socket_family(address), socket.SOCK_DGRAM))
        listener.bind((address, port.number))
        cleanup.pop_all()
    return listener
