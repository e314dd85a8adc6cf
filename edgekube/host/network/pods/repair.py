"""Compares the host's side of the pod network with the kernel's state.

The inside of a pod's network namespace is not compared. Only the pod can change it, and a VPN client in a pod
replaces the default route on purpose.
"""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from ipaddress import ip_address, ip_network

from edgekube.host.network.config import GATEWAY_INTERFACE, NodeNetworkConfig
from edgekube.host.network.netlink.rtnetlink import (
    KERNEL_PROTOCOL,
    PROTOCOL,
    Address,
    Link,
    Route,
    Rtnetlink,
    address_bits,
)
from edgekube.lib.problems import Problem

MANAGER_INTERFERES = "NetworkManagerInterferes"
ROUTE_THROUGH_POD = "RouteThroughPod"
_MANAGER_PROTOCOLS = frozenset({9, 16})
"""RTPROT_RA and RTPROT_DHCP, which mark the routes from router advertisements and DHCP leases."""
_FALLBACK_METRIC = 1_000_000
"""dhcpcd adds this to the metric of a default route without a lease, so that every real route wins."""


@dataclass(frozen=True, slots=True, kw_only=True)
class HostInterface:
    """The desired state of an interface in the host's network namespace."""

    name: str
    addresses: tuple[str, ...]
    routes: Mapping[str, str]
    """The source address of the route to each CIDR, or "" to let the kernel choose."""
    alias: str = ""
    mac: str = ""
    rate: int = 0
    """The limit for sent packets in bits per second, or 0 for no limit."""


@dataclass(frozen=True, slots=True, kw_only=True)
class KernelState:
    """The host's interfaces by name, its addresses, and the routes in its main table."""

    links: Mapping[str, Link]
    addresses: Sequence[Address]
    routes: Sequence[Route]


async def observe(kernel: Rtnetlink) -> KernelState:
    """Read the state of the host's network namespace."""
    return KernelState(
        links={link.name: link for link in await kernel.links()},
        addresses=await kernel.addresses(),
        routes=await kernel.all_routes(),
    )


def plan_repairs(desired: Iterable[HostInterface], state: KernelState) -> dict[str, str]:
    """Return the interfaces that must be configured again, each with the first difference that was found."""
    addresses = {(each.index, each.address) for each in state.addresses}
    routes = {(each.index, each.target) for each in state.routes if each.protocol == PROTOCOL}
    repairs = {}
    for interface in desired:
        link = state.links.get(interface.name)
        if link is None:
            repairs[interface.name] = "it was missing"
            continue
        differences = {
            "it was down": not link.up,
            "it was a port of another interface": bool(link.master),
            "its alias was changed": interface.alias not in {"", link.alias},
            "its MAC address was changed": interface.mac not in {"", link.mac},
            "its bandwidth limit was missing": bool(interface.rate) and link.qdisc != "tbf",
            "an address was missing": any(
                (link.index, each) not in addresses for each in interface.addresses
            ),
            "a route was missing": any((link.index, each) not in routes for each in interface.routes),
        }
        if difference := next((text for text, is_found in differences.items() if is_found), ""):
            repairs[interface.name] = difference
    return repairs


def plan_route_removals(
    desired: Sequence[HostInterface], state: KernelState, *, config: NodeNetworkConfig
) -> list[Route]:
    """Return the routes through the interfaces that come from a network manager or compete with edgekube's.

    ConnMan adds a default route through an interface on which no DHCP server responds. Some
    managers use the same protocol number as `ip route add`, but they add an address first.
    """
    names = _names_by_index(desired, state)
    managed = {each.index for each in _foreign_addresses(names, state, config=config)}
    targets = {"0.0.0.0/0", "::/0", *(target for each in desired for target in each.routes)}
    return [
        route
        for route in _foreign_routes(names, state)
        if route.protocol in _MANAGER_PROTOCOLS or route.index in managed or route.target in targets
    ]


def plan_problems(
    desired: Sequence[HostInterface], state: KernelState, *, config: NodeNetworkConfig, has_filters: bool
) -> list[Problem]:
    """Return the problems about the addresses and routes that others have added to the interfaces.

    An address is not removed, because a network manager would add it again at once.

    Args:
        has_filters: Whether the kernel supports `destination_filter`. Its absence matters only if a network
            manager uses the interfaces, so it is not a problem by itself.
    """
    names = _names_by_index(desired, state)
    problems = []
    for each in _foreign_addresses(names, state, config=config)[:1]:
        message = f"Another program has added the address {each.address} to {names[each.index]}."
        if not has_filters:
            message += " Pods can answer its DHCP requests, because the kernel lacks sch_ingress or cls_bpf."
        problems.append(Problem(reason=MANAGER_INTERFERES, message=message))
    removed = set(plan_route_removals(desired, state, config=config))
    for route in _foreign_routes(names, state) if has_filters else ():
        if route not in removed and names[route.index] != GATEWAY_INTERFACE:
            message = f"The route to {route.target} uses {names[route.index]}, which drops its packets."
            return [*problems, Problem(reason=ROUTE_THROUGH_POD, message=message)]
    return problems


def _foreign_routes(names: Mapping[int, str], state: KernelState) -> list[Route]:
    own = {PROTOCOL, KERNEL_PROTOCOL}
    return [
        route
        for route in state.routes
        if route.index in names and route.protocol not in own and not _is_fallback(route)
    ]


def _is_fallback(route: Route) -> bool:
    """Return whether dhcpcd adds such a route with a link-local address.

    These routes take no traffic from the LAN's subnet or router. dhcpcd restores them at once, so removing
    them would keep both programs busy and fill the journal.
    """
    return route.target == "169.254.0.0/16" or (
        route.target == "0.0.0.0/0" and route.metric >= _FALLBACK_METRIC
    )


def _foreign_addresses(
    names: Mapping[int, str], state: KernelState, *, config: NodeNetworkConfig
) -> list[Address]:
    networks = [ip_network(each) for each in (*config.cidrs, *config.gateways, *config.addresses)]

    def is_own(found: Address) -> bool:
        # A pod that runs a DHCP server can also offer an address of the pod network.
        is_fixed = found.is_permanent and found.prefix == address_bits(found.address)
        return is_fixed and any(ip_address(found.address) in network for network in networks)

    return [each for each in state.addresses if each.index in names and not is_own(each)]


def _names_by_index(desired: Iterable[HostInterface], state: KernelState) -> dict[int, str]:
    return {state.links[each.name].index: each.name for each in desired if each.name in state.links}
