"""Prevent Services and hostPorts from taking over ports that the cluster's machines need.

A Service can use the IP address of a control plane server, for example as an external IP. Other nodes do not
apply the Service's forwarding rules to that address. They send the connection to the server unchanged, and
the server's own rules decide whether to forward it.

On a node's own addresses, the ports in `ReservedPorts` are never forwarded. `machine_ports` decides about the
other ports.
"""

import asyncio
import logging
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, replace

from edgekube.agent.network.services.machine_ports import Claim, PortPlan, claims_of, plan_ports
from edgekube.agent.network.services.machine_sockets import MachineSockets, UsedPorts, listener_of
from edgekube.agent.network.services.plan import is_confined
from edgekube.agent.state.reporter import NodeEvent, Reporter
from edgekube.api.edge.listeners import Listener
from edgekube.api.edge.reserved_ports import FORWARDED_API, FORWARDED_BROKER, MACHINE_PORTS, SERVER_PORTS, SSH
from edgekube.api.resource import Key, key_of
from edgekube.api.types import core_v1, discovery_v1
from edgekube.host.network.base import ForwardingRule, Frontend, Transport
from edgekube.lib.net.hosts import is_loopback
from edgekube.lib.problems import EXPECTED, Problem
from edgekube.lib.supervisor import current_problems

log = logging.getLogger(__name__)

REASON = "PortReserved"
"""The reason of the event that reports a reserved port."""
ServerPort = tuple[str, int]
"""The address and TCP port of an API server or broker."""
SCAN_SECONDS = 5.0
"""The interval between two searches for programs while a Service is confined or waits for a port."""
IDLE_SCAN_SECONDS = 30.0
_ADDRESS_TYPES = {"InternalIP", "ExternalIP"}


@dataclass(frozen=True, slots=True)
class ReservedPorts:
    """The ports that Services must not take over on this node, and the node and server IP addresses.

    `own` holds this node's addresses. `servers` holds those of the API servers and MQTT brokers.
    """

    ports: frozenset[int] = MACHINE_PORTS
    own: frozenset[str] = frozenset()
    servers: frozenset[str] = frozenset()

    def __contains__(self, frontend: Frontend) -> bool:
        """Return whether the port of `frontend` is reserved on this node. Its address is not checked.

        A frontend is the address, protocol and port on which a Service receives traffic.
        """
        if frontend.transport is Transport.UDP:
            # UDP is used by neighbor probes, and by the relay on the broker's port number.
            return frontend.port in self.ports and frontend.port != SSH
        return frontend.transport is Transport.TCP and frontend.port in self.ports


def plan_reserved_ports(node: core_v1.Node | None, servers: Collection[ServerPort]) -> ReservedPorts:
    """Return the node's ports that Services and hostPorts must not take over.

    `servers` holds the address and port of each of the cluster's API servers and MQTT brokers.
    """
    own = node_addresses(node) if node is not None else frozenset()
    # If the node's addresses are not known yet, it could be any of the servers.
    local_server_ports = {port for host, port in servers if not own or host in own or is_loopback(host)}
    local_server_ports |= SERVER_PORTS if local_server_ports - {FORWARDED_API, FORWARDED_BROKER} else set()
    return ReservedPorts(MACHINE_PORTS | local_server_ports, own, frozenset(host for host, _port in servers))


def node_addresses(node: core_v1.Node) -> frozenset[str]:
    """Return the internal and external IP addresses in a Node's status."""
    return frozenset(item.address for item in node.status.addresses if item.type in _ADDRESS_TYPES)


def server_ports(slices: Iterable[discovery_v1.EndpointSlice]) -> set[ServerPort]:
    """Return the API server addresses from the EndpointSlices of the `kubernetes` Service.

    The result includes the port after each API port, on which servers communicate with each other.
    """
    return {
        (address, number)
        for item in slices
        for endpoint in item.endpoints
        for address in endpoint.addresses
        for port in item.ports
        if port.port
        for number in (port.port, port.port + 1)
    }


def withhold_reserved(
    rules: Mapping[Frontend, ForwardingRule], reserved: ReservedPorts
) -> tuple[dict[Frontend, ForwardingRule], list[Frontend]]:
    """Separate the allowed forwarding rules from those that would take over a reserved port.

    Returns:
        The allowed rules, and the frontends (address, protocol and port) of the refused rules.
    """
    allowed: dict[Frontend, ForwardingRule] = {}
    refused = []
    for frontend, rule in rules.items():
        is_local = frontend.is_node_port or rule.own_address or frontend.address in reserved.own
        if is_local and frontend in reserved:
            refused.append(frontend)
        elif frontend.address in reserved.own or frontend.address in reserved.servers:
            allowed[frontend] = replace(rule, own_address=True)
        else:
            allowed[frontend] = rule
    return allowed, refused


class PortGuard:
    """Removes forwarding rules for ports that the cluster's machines need themselves.

    Each refused port is reported in an event. `servers` lists the MQTT brokers, and any API servers that the
    `kubernetes` Service might not list. Without `sockets`, the machine has no other programs.
    """

    def __init__(
        self,
        node_name: str,
        *,
        servers: Collection[ServerPort] = (),
        reporter: Reporter | None = None,
        sockets: MachineSockets | None = None,
    ) -> None:
        self._node_name = node_name
        self._servers = frozenset(servers)
        self._reporter = reporter
        self._reserved = ReservedPorts()
        self._refused: dict[Key, list[Frontend]] = {}
        self._sockets = sockets
        self._used = UsedPorts()
        self._claims: dict[Key, tuple[Claim, ...]] = {}
        self._owners: dict[Key, core_v1.Service | core_v1.Pod] = {}
        self._has_new_claims = True
        self._next_scan_at = 0.0
        self.plan = PortPlan()
        """The latest result of `decide`."""
        self.scan_seconds = IDLE_SCAN_SECONDS
        """The time after which `decide` must be called again."""

    @property
    def reserved(self) -> ReservedPorts:
        """The ports that this machine currently needs itself."""
        return self._reserved

    @property
    def configured_ports(self) -> frozenset[int]:
        """The ports of the servers that were passed to the constructor."""
        return frozenset(port for _host, port in self._servers)

    def update(self, node: core_v1.Node | None, kubernetes: Iterable[discovery_v1.EndpointSlice]) -> bool:
        """Update the known addresses of this node and of the API servers.

        Return whether the reserved ports or any of these addresses changed.
        """
        before = self._reserved
        self._reserved = plan_reserved_ports(node, self._servers | server_ports(kubernetes))
        return self._reserved != before

    def admit(
        self, key: Key, rules: Mapping[Frontend, ForwardingRule], owner: core_v1.Service | core_v1.Pod | None
    ) -> dict[Frontend, ForwardingRule]:
        """Return the forwarding rules that use no reserved port, and report newly refused ports.

        Args:
            key: Identifies the owner between calls, so that each port is reported only once.
            rules: The forwarding rules that the owner requests.
            owner: The Service or pod that gets the event about a refused port, or None if it was deleted.
        """
        allowed, refused = withhold_reserved(rules, self._reserved)
        before = self._refused.pop(key, [])
        if refused:
            self._refused[key] = refused
        # A load balancer uses one port at several addresses, which needs only one event.
        for frontend in {(each.transport, each.port): each for each in refused}.values():
            if owner is not None and frontend not in before:
                self._report(owner, frontend, reason="the node needs it for SSH or for the cluster itself")
        if refused != before:
            ports = sorted({each.port for frontends in self._refused.values() for each in frontends})
            messages = (f"A Service or a pod requests port {port}, which the node needs." for port in ports)
            current_problems().update(REASON, (Problem(reason=REASON, message=each) for each in messages))
        claims = claims_of(
            key,
            allowed,
            is_pod=isinstance(owner, core_v1.Pod),
            is_confined=isinstance(owner, core_v1.Service) and is_confined(owner),
            addresses=self._reserved.own,
        )
        self._has_new_claims |= claims != self._claims.pop(key, ())
        self._owners.pop(key, None)
        if claims and owner is not None:
            self._claims[key] = claims
            self._owners[key] = owner
        return allowed

    async def decide(self, now: float) -> bool:
        """Update `plan` for the admitted rules and the machine's programs. Return whether they changed."""
        if not self._has_new_claims and now < self._next_scan_at:
            return False
        claims = [claim for each in self._claims.values() for claim in each]
        requested = {each.frontend.port for each in claims if each.is_confined}
        before = self._used
        if self._sockets is not None:
            host_ports = {listener_of(each.frontend) for each in claims if each.is_host_port}
            self._used = await asyncio.to_thread(self._sockets.scan, host_ports, requested=requested)
        has_changed = self._has_new_claims or self._used != before
        if has_changed:
            self._has_new_claims = False
            known = {(each.owner, each.frontend[1:]) for each in self.plan.refused}
            self.plan = plan_ports(claims, self._used)
            for claim, reason in self.plan.refused.items():
                # The user of a confined namespace cannot read the node's problems.
                if claim.is_confined and claim.is_here and (claim.owner, claim.frontend[1:]) not in known:
                    known.add((claim.owner, claim.frontend[1:]))
                    self._report(self._owners[claim.owner], claim.frontend, reason=reason)
        self.scan_seconds = SCAN_SECONDS if requested or self.plan.refused else IDLE_SCAN_SECONDS
        self._next_scan_at = now + self.scan_seconds / 2
        return has_changed

    def taken_ports(self) -> frozenset[Frontend]:
        """Return the ports at which a program or a hostPort takes precedence over Services."""
        claims = (claim for each in self._claims.values() for claim in each)
        return self._used.sockets.union(each.frontend for each in claims if each.is_host_port)

    def may_listen(self, service: core_v1.Service, port: int) -> bool:
        """Return whether the agent may open a TCP port for a Service.

        The socket would keep a program that has used the port from starting again.
        """
        uses = (Listener(port, "TCP"), Listener(port, "TCP", is_loopback=True))
        return not is_confined(service) or (self._next_scan_at > 0 and self._used.remembered.isdisjoint(uses))

    def _report(self, owner: core_v1.Service | core_v1.Pod, frontend: Frontend, *, reason: str) -> None:
        kind = "services" if isinstance(owner, core_v1.Service) else "pods"
        meta = owner.metadata
        message = (
            f"port {frontend.port}/{frontend.transport.name} of node {self._node_name} is not "
            f"forwarded: {reason}. Choose another port"
        )
        log.warning("%s/%s: %s", meta.namespace, meta.name, message, extra=EXPECTED)
        if self._reporter is not None:
            event = NodeEvent(f"v1/{kind}", key_of(owner), meta.uid, "Warning", REASON, message)
            self._reporter.event(event)
