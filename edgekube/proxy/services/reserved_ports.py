"""
Keeps Services and hostPorts from redirecting the cluster's own ways: what its machines listen on.

At a server's address nothing is forwarded by other machines: connections go there, and that machine decides. At this
node's own addresses every port may be forwarded but those of `ReservedPorts`; from outside others are left alone,
too, while a program listens there, which covers sshd wherever it is (see `network.nftables.service_layout`).
"""

import logging
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, replace

from edgekube.api.edge.machine_ports import DASHBOARD, DASHBOARD_BROKER, MACHINE_PORTS, SSH
from edgekube.api.resource import Key, key_of
from edgekube.api.types import core_v1, discovery_v1
from edgekube.lib.net.hosts import is_loopback
from edgekube.network.base import ForwardingRule, Frontend, Transport
from edgekube.node_state.reporter import NodeEvent, Reporter

log = logging.getLogger(__name__)

REASON = "PortReserved"
"""Of the event."""
ServerPort = tuple[str, int]
"""The address and TCP port of an API server or broker."""
_ADDRESS_TYPES = {"InternalIP", "ExternalIP"}


@dataclass(frozen=True, slots=True)
class ReservedPorts:
    """The ports this node itself needs, its addresses, and those of servers and brokers."""

    ports: frozenset[int] = MACHINE_PORTS
    own: frozenset[str] = frozenset()
    servers: frozenset[str] = frozenset()

    def __contains__(self, frontend: Frontend) -> bool:
        """Tell whether a port is reserved, at whichever address of this node."""
        if frontend.transport is Transport.UDP:
            # Neighbours' probes, and the relay at the broker's number.
            return frontend.port in self.ports and frontend.port != SSH
        return frontend.transport is Transport.TCP and frontend.port in self.ports


def plan_reserved_ports(node: core_v1.Node | None, servers: Collection[ServerPort]) -> ReservedPorts:
    """Return what is reserved on a node; `servers` are the API servers and brokers of the cluster."""
    own = node_addresses(node) if node is not None else frozenset()
    # A node that does not know itself yet may be any of the servers.
    here = {port for host, port in servers if not own or host in own or is_loopback(host)}
    here |= {DASHBOARD, DASHBOARD_BROKER} if here else set()
    return ReservedPorts(MACHINE_PORTS | here, own, frozenset(host for host, _port in servers))


def node_addresses(node: core_v1.Node) -> frozenset[str]:
    """Return the addresses that a Node says it has."""
    return frozenset(item.address for item in node.status.addresses if item.type in _ADDRESS_TYPES)


def server_ports(slices: Iterable[discovery_v1.EndpointSlice]) -> set[ServerPort]:
    """Return where API servers listen, from the EndpointSlices of the Service `kubernetes`."""
    return {
        (address, port.port)
        for item in slices
        for endpoint in item.endpoints
        for address in endpoint.addresses
        for port in item.ports
        if port.port
    }


def withhold_reserved(
    rules: Mapping[Frontend, ForwardingRule], reserved: ReservedPorts
) -> tuple[dict[Frontend, ForwardingRule], list[Frontend]]:
    """Return the rules that may be, and the frontends that are refused."""
    allowed: dict[Frontend, ForwardingRule] = {}
    refused = []
    for frontend, rule in rules.items():
        here = frontend.is_node_port or rule.own_address or frontend.address in reserved.own
        if here and frontend in reserved:
            refused.append(frontend)
        elif frontend.address in reserved.own or frontend.address in reserved.servers:
            allowed[frontend] = replace(rule, own_address=True)
        else:
            allowed[frontend] = rule
    return allowed, refused


class PortGuard:
    """
    Withholds reserved ports from Services and pods of a node, and tells their owners by an event.

    `servers` are the brokers, and API servers known from elsewhere than the Service `kubernetes`.
    """

    def __init__(
        self, node_name: str, *, servers: Collection[ServerPort] = (), reporter: Reporter | None = None
    ) -> None:
        self._node_name = node_name
        self._servers = frozenset(servers)
        self._reporter = reporter
        self._reserved = ReservedPorts()
        self._refused: dict[Key, list[Frontend]] = {}

    def update(self, node: core_v1.Node | None, kubernetes: Iterable[discovery_v1.EndpointSlice]) -> bool:
        """Learn this node's addresses and where API servers are; tell whether other ports are reserved now."""
        before = self._reserved
        self._reserved = plan_reserved_ports(node, self._servers | server_ports(kubernetes))
        return self._reserved != before

    def admit(
        self, key: Key, rules: Mapping[Frontend, ForwardingRule], owner: core_v1.Service | core_v1.Pod | None
    ) -> dict[Frontend, ForwardingRule]:
        """Return those rules of `owner` that may be; `key` is what it is remembered by."""
        allowed, refused = withhold_reserved(rules, self._reserved)
        before = self._refused.pop(key, [])
        if refused:
            self._refused[key] = refused
        for frontend in refused:
            if owner is not None and frontend not in before:
                self._report(owner, frontend)
        return allowed

    def _report(self, owner: core_v1.Service | core_v1.Pod, frontend: Frontend) -> None:
        kind = "services" if isinstance(owner, core_v1.Service) else "pods"
        meta = owner.metadata
        message = (
            f"port {frontend.port}/{frontend.transport.name} of node {self._node_name} is not forwarded: the node"
            " needs it for ssh or for the cluster itself; choose another port"
        )
        log.warning("%s/%s: %s", meta.namespace, meta.name, message)
        if self._reporter is not None:
            event = NodeEvent(f"v1/{kind}", key_of(owner), meta.uid, "Warning", REASON, message)
            self._reporter.event(event)
