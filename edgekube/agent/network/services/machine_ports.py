"""Decide whether a program, a pod or a Service gets a port at the machine's own addresses.

The order of precedence is:

1. A program that listens on the port.
2. A hostPort, then a node port, and then a load balancer or an external IP.
3. A program or a hostPort that has used the port before, because it may be restarting.
4. The node port and then the load balancer of a confined Service.

A Service is confined if Pod Security forbids hostPorts in its namespace. A user of any other namespace could
take the port with a pod. The losing rule is not programmed, so the decision applies to all clients. The code
in this module does no I/O.
"""

from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field
from typing import NamedTuple

from edgekube.agent.network.services.machine_sockets import UsedPorts, listener_of
from edgekube.api.resource import Key
from edgekube.host.network.base import ForwardingRule, Frontend, Transport
from edgekube.lib.net.hosts import is_loopback

_HOST_PORT, _NODE_PORT, _LOAD_BALANCER = range(3)
_PROGRAM = ForwardingRule("a program of the machine", (), own_address=True, passes=True)


class Claim(NamedTuple):
    """The request of a Service or a pod for a port at a machine's own address."""

    owner: Key
    frontend: Frontend
    is_confined: bool
    kind: int
    is_here: bool
    """Whether this node is known to have the address. Otherwise, the address is probably another node's."""

    @property
    def is_host_port(self) -> bool:
        """Whether the owner is a pod."""
        return self.kind == _HOST_PORT


@dataclass(frozen=True, slots=True)
class PortPlan:
    """The claims that lose their port, and the rules that protect programs from the other claims."""

    refused: Mapping[Claim, str] = field(default_factory=dict)
    """The reason for each refusal."""
    exemptions: Mapping[Frontend, ForwardingRule] = field(default_factory=dict)
    """The rules for programs that listen on one address, while a claim gets the other addresses."""


def claims_of(
    owner: Key,
    rules: Mapping[Frontend, ForwardingRule],
    *,
    is_pod: bool,
    is_confined: bool,
    addresses: Collection[str],
) -> tuple[Claim, ...]:
    """Return the claims in the rules of a Service or a pod, on a node that has `addresses`."""
    return tuple(
        Claim(
            owner,
            frontend,
            is_confined,
            _HOST_PORT if is_pod else _LOAD_BALANCER if rule.own_address else _NODE_PORT,
            is_here=is_pod or frontend.is_node_port or frontend.address in addresses,
        )
        for frontend, rule in rules.items()
        if frontend.is_node_port or rule.own_address
    )


def plan_ports(claims: Collection[Claim], used: UsedPorts) -> PortPlan:
    """Apply the order of precedence to all claims of a node."""
    sockets: dict[tuple[Transport, int], list[Frontend]] = defaultdict(list)
    rivals: dict[tuple[Transport, int], list[Claim]] = defaultdict(list)
    for socket in used.sockets:
        sockets[socket[1:]].append(socket)
    for claim in claims:
        if claim.is_here:
            rivals[claim.frontend[1:]].append(claim)
    refused = {}
    exemptions = {}
    for claim in claims:
        port = claim.frontend[1:]
        if reason := _refusal(claim, used, sockets=sockets[port], rivals=rivals[port]):
            refused[claim] = reason
        elif claim.frontend.is_node_port:
            for socket in sockets[port]:
                is_same_family = (":" in socket.address) == (":" in claim.frontend.address)
                if is_same_family and (claim.is_host_port or not is_loopback(socket.address)):
                    exemptions[socket] = _PROGRAM
    return PortPlan(refused, exemptions)


def _refusal(claim: Claim, used: UsedPorts, *, sockets: Iterable[Frontend], rivals: Iterable[Claim]) -> str:
    frontend = claim.frontend
    # A wildcard socket counts for both IP families, because the machine's name resolves to both.
    if any(each.is_node_port or each == frontend for each in sockets):
        return "a program on the machine uses it"
    for rival in rivals:
        if (
            rival.owner.namespace != claim.owner.namespace
            and (rival.is_confined, rival.kind) < (claim.is_confined, claim.kind)
            and (rival.frontend.is_node_port or rival.frontend == frontend)
        ):
            return "a Service or a pod of another namespace uses it"
    if claim.is_confined and (port := listener_of(frontend)) in used.remembered:
        return (
            "a program or a hostPort has used it. If that no longer needs the port, delete "
            f"{used.file_of(port)} on the node"
        )
    return ""
