"""Chooses the node that announces the addresses of a load balancer on the LAN.

Only a node with an interface in the subnet of an address can answer the ARP and NDP requests for it. Each
node lists its subnets in an annotation. The functions in this module do no I/O.
"""

from collections.abc import Collection, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from hashlib import blake2b
from ipaddress import ip_network

from edgekube.api.edge.board_annotations import MAX_SUBNETS, ROUTERS_ANNOTATION, SUBNETS_ANNOTATION
from edgekube.api.helpers.annotations import ANNOUNCED_BY_ANNOTATION
from edgekube.api.resource import key_of
from edgekube.api.types import core_v1
from edgekube.lib.net.reserved_addresses import Lans, Network, Reservation, find_reservation
from edgekube.lib.problems import Problem
from edgekube.server.cloud.base import LoadBalancerStatus
from edgekube.server.controllers.cloud.plan import FINALIZER, load_balancer_of


@dataclass(frozen=True, slots=True)
class AddressUser:
    """A Service with an address from a pool, and the names of the nodes that may receive its traffic."""

    service: core_v1.Service
    targets: frozenset[str]


@dataclass(frozen=True, slots=True)
class Announcement:
    """The node that announces a Service's addresses, or "". `problem` explains an unreachable address."""

    node: str = ""
    problem: Problem | None = None


def sharers_of(
    service: core_v1.Service, addresses: Collection[str], *, services: Iterable[core_v1.Service]
) -> list[core_v1.Service]:
    """Return the other Services to which the built-in load balancer has assigned one of `addresses`."""
    return [
        other
        for other in (services if addresses else ())
        if FINALIZER in other.metadata.finalizers
        and key_of(other) != key_of(service)
        and any(address in addresses for address in load_balancer_of(other).current_ips)
    ]


def plan_announcement(
    user: AddressUser,
    assigned: LoadBalancerStatus,
    *,
    sharers: Sequence[AddressUser],
    nodes: Iterable[core_v1.Node],
) -> Announcement:
    """Choose the node that announces a Service's addresses.

    Services that share an address get the same node, because two nodes would compete for it. The current node
    is kept if possible. Otherwise, rendezvous hashing picks one, which spreads the addresses of a failed node
    over the other nodes.

    Args:
        user: The Service.
        assigned: Its addresses and their pool.
        sharers: The other Services that have one of these addresses.
        nodes: All nodes.
    """
    users = sorted((user, *sharers), key=_age)
    shared = (address for each in sharers for address in load_balancer_of(each.service).current_ips)
    addresses = sorted({*assigned.addresses, *shared}, key=lambda address: (":" in address, address))
    reports = {node.metadata.name: _report_of(node) for node in nodes}
    usable = {report: _local_addresses(_parse(report), addresses) for report in set(reports.values())}
    local = {name: usable[report] for name, report in reports.items()}
    # Lists compare by their first difference, so IPv4 and older Services win if no node suits all.
    ranks = {
        name: [address in found for address in addresses] + [name in each.targets for each in users]
        for name, found in local.items()
        if found and any(name in each.targets for each in users)
    }
    highest = max(ranks.values(), default=None)
    best = {name for name, rank in ranks.items() if rank == highest}
    current = (each.service.metadata.annotations.get(ANNOUNCED_BY_ANNOTATION, "") for each in users)
    uid = users[0].service.metadata.uid
    node = next((name for name in current if name in best), "") or max(
        best, key=lambda name: blake2b(f"{uid} {name}".encode()).digest(), default=""
    )
    served = local[node] if node in user.targets else set()
    address = next((each for each in assigned.addresses if each not in served), "")
    # A Service without targets has no ready pod or node, which is normal or has its own problem.
    if not (address and user.targets):
        return Announcement(node)
    members = sorted(name for name, found in local.items() if address in found)
    return Announcement(node, _problem(address, assigned.pool, members=members))


def _age(user: AddressUser) -> tuple[str, str]:
    return user.service.metadata.creation_timestamp, user.service.metadata.uid


def lan_reservations(nodes: Iterable[core_v1.Node]) -> list[Reservation]:
    """Return the addresses that have another purpose in the LANs of the nodes."""
    reports = map(_parse, sorted(set(map(_report_of, nodes))))
    reserved = [(lans, {each.network: each for each in lans.reservations()}) for lans in reports]
    # An address is undisputed if all nodes in a subnet that contains it reserve it.
    agreed: dict[Network, set[Network]] = {}
    for lans, found in reserved:
        for subnet in lans.subnets:
            agreed.setdefault(subnet, set(found)).intersection_update(found)
    prefixes = {(subnet.version, subnet.prefixlen) for subnet in agreed}

    def is_disputed(address: Network) -> bool:
        around = (
            address.supernet(new_prefix=bits) for version, bits in prefixes if version == address.version
        )
        votes = {address in agreed[subnet] for subnet in around if subnet in agreed}
        return votes != {True}

    merged = {address: each for _, found in reserved for address, each in found.items()}
    return [replace(each, is_disputed=is_disputed(address)) for address, each in merged.items()]


def _report_of(node: core_v1.Node) -> tuple[str, str]:
    annotations = node.metadata.annotations
    return annotations.get(SUBNETS_ANNOTATION, ""), annotations.get(ROUTERS_ANNOTATION, "")


def _parse(report: tuple[str, str]) -> Lans:
    """Parse the subnets and routers of a node, which can report any text."""
    subnets, routers = map(_networks, report)
    return Lans(tuple(subnets), tuple(each for each in routers if each.num_addresses == 1))


def _networks(text: str) -> list[Network]:
    found = []
    for word in text.split(",")[:MAX_SUBNETS]:
        with suppress(ValueError):
            found.append(ip_network(word))
    return found


def _local_addresses(lans: Lans, addresses: Sequence[str]) -> set[str]:
    """Return the addresses that a node in these LANs can announce."""
    return {
        each for each in addresses if lans.contains(each) and not find_reservation(each, lans.reservations())
    }


def _problem(address: str, pool: str, *, members: Sequence[str]) -> Problem:
    start = f"No node can announce the address {address} of the pool {pool}."
    if not members:
        return Problem(reason="PoolOutsideSubnet", message=f"{start} No node has an interface in its subnet.")
    names = ", ".join(members[:3]) + (" and others" if len(members) > 3 else "")
    message = f"{start} The nodes in its subnet ({names}) cannot receive the traffic of this Service."
    return Problem(reason="PoolNotAnnounced", message=message)
