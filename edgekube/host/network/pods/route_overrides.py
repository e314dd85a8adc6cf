"""Detects routes and routing rules of other programs that take traffic away from edgekube's routes.

They belong to the owner, so they are reported and not removed. Many of them are harmless, such as the rules
of wg-quick. Each suspect is therefore tested with a few route lookups in the kernel, like `ip route get`.
"""

import errno
import socket
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from ipaddress import IPv4Network, IPv6Network, ip_network
from itertools import islice

from edgekube.host.network.config import NodeNetworkConfig
from edgekube.host.network.netlink.messages import ignoring
from edgekube.host.network.netlink.route_lookup import PROTOCOLS, Sender, Traffic, look_up
from edgekube.host.network.netlink.rtnetlink import (
    KERNEL_PROTOCOL,
    PROTOCOL,
    RULE_PRIORITY,
    Route,
    Rtnetlink,
    address_bits,
)
from edgekube.host.network.netlink.rtnetlink_socket import Message
from edgekube.host.network.pods.interfaces import LOOPBACK_INDEX
from edgekube.host.network.pods.repair import KernelState
from edgekube.host.network.wireguard.base import DEVICE, TRAP
from edgekube.lib.problems import Problem

ROUTE_OVERRIDDEN = "PodRouteOverridden"
MARKED_PACKETS_DIVERTED = "MarkedPacketsDiverted"
_MAX_SUSPECTS = 32
_INVERTED = 2
"""FIB_RULE_INVERT, the flag of a rule with `not`."""
_Network = IPv4Network | IPv6Network


@dataclass(frozen=True, slots=True)
class _Suspect:
    """A route or rule that may take precedence for the destinations in `network`."""

    network: _Network
    description: str
    sources: _Network | None = None
    """The source addresses that a rule matches, or None for a route, which treats all senders alike."""
    traffic: Traffic = field(default_factory=Traffic)
    """An example of the packets that a rule matches."""


async def find_problems(
    kernel: Rtnetlink, state: KernelState, config: NodeNetworkConfig, *, node_ip: str, remote: Sequence[str]
) -> list[Problem]:
    """Return a problem about the first override that is found. Call this after programming the routes.

    Args:
        node_ip: The node's address, or "" if it is unknown.
        remote: The pod CIDRs whose packets must reach the packet trap or the WireGuard tunnel.
    """
    # The packet trap's routes also cover the addresses that no node uses, so `remote` replaces them.
    tunnel = [state.links[name].index for name in (TRAP, DEVICE) if name in state.links]
    own = [route for route in state.routes if route.protocol == PROTOCOL and route.index not in tunnel]
    own += [Route(cidr, "", index) for cidr in remote for index in tunnel[:1]]
    accepted = {(index, "") for index in (LOOPBACK_INDEX, *tunnel)}
    suspects = [*await _early_rules(kernel), *_inner_routes(state.routes, config)]
    # A mark causes only a warning, which must not hide a failure.
    suspects.sort(key=lambda each: bool(each.traffic.mark))
    for suspect in suspects[:_MAX_SUSPECTS]:
        senders = list(_senders(suspect.sources, state, own=own, node_ip=node_ip))
        for address, expected in _samples(suspect.network, own):
            for sender in senders:
                hop = await look_up(kernel, address, sender=sender, traffic=suspect.traffic)
                if hop != (expected.index, expected.gateway) and hop not in accepted:
                    return [_problem(address, suspects, traffic=suspect.traffic)]
    return []


def _problem(address: str, suspects: Sequence[_Suspect], *, traffic: Traffic) -> Problem:
    causes = dict.fromkeys(
        each.description
        for each in sorted(suspects, key=lambda each: each.traffic != traffic)
        if _contains(each.network, ip_network(address))
    )
    effect = f"for {address} are dropped or diverted by {' or '.join(islice(causes, 4))}"
    if traffic.mark:
        # It is unknown whether any program sets this mark on the cluster's packets.
        message = f"Packets with the mark {traffic.mark:#x} {effect}."
        return Problem(reason=MARKED_PACKETS_DIVERTED, message=message)
    return Problem(reason=ROUTE_OVERRIDDEN, message=f"Packets {effect}.")


async def _early_rules(kernel: Rtnetlink) -> list[_Suspect]:
    """Return the rules between the kernel's rule for local addresses and edgekube's rules."""
    found = []
    for family, unspecified in ((socket.AF_INET, "0.0.0.0"), (socket.AF_INET6, "::")):
        with ignoring(errno.EOPNOTSUPP), ignoring(errno.EAFNOSUPPORT):
            async for rule in kernel.dump("routing rules", "rule", family=family):
                priority = rule.get_attr("FRA_PRIORITY") or 0
                if rule["family"] == family and 0 < priority < RULE_PRIORITY:
                    target = (rule.get_attr("FRA_DST") or unspecified, rule["dst_len"])
                    source = (rule.get_attr("FRA_SRC") or unspecified, rule["src_len"])
                    if rule["flags"] & _INVERTED:
                        target = (unspecified, 0)
                        source = (unspecified, 0)
                    found.append(
                        _Suspect(
                            ip_network(target, strict=False),
                            f"the routing rule with priority {priority}",
                            sources=ip_network(source, strict=False),
                            traffic=_matching_traffic(rule),
                        )
                    )
    return found


def _matching_traffic(rule: Message) -> Traffic:
    """Return an example of the protocol, ports and mark that a routing rule matches."""
    protocol = rule.get_attr("FRA_IP_PROTO")
    if rule["flags"] & _INVERTED:
        return Traffic(protocol=socket.IPPROTO_UDP) if protocol == socket.IPPROTO_TCP else Traffic()

    def first_port(name: str) -> int:
        return int((rule.get_attr(name) or "0").partition(":")[0])

    return Traffic(
        protocol=protocol if protocol in PROTOCOLS[rule["family"]] else socket.IPPROTO_TCP,
        source_port=first_port("FRA_SPORT_RANGE"),
        destination_port=first_port("FRA_DPORT_RANGE"),
        mark=rule.get_attr("FRA_FWMARK") or 0,
    )


def _inner_routes(routes: Sequence[Route], config: NodeNetworkConfig) -> Iterator[_Suspect]:
    """Yield the foreign routes inside the cluster's CIDRs. NetworkOverlapsCluster covers the kernel's."""
    for route in routes:
        if route.protocol not in {PROTOCOL, KERNEL_PROTOCOL}:
            network = ip_network(route.target)
            if any(_contains(ip_network(cidr), network) for cidr in config.cidrs):
                yield _Suspect(network, f"the route to {route.target}")


def _samples(network: _Network, own: Sequence[Route]) -> list[tuple[str, Route]]:
    """Return an address in `network` and its route, once for each interface that has such a route."""
    targets = {route: ip_network(route.target) for route in own}
    addresses = {
        route.index: max(target, network, key=lambda each: each.prefixlen)[-1]
        for route, target in targets.items()
        if _contains(target, network) or _contains(network, target)
    }
    ordered = sorted(own, key=lambda route: (-targets[route].prefixlen, route.metric))
    return [
        (str(address), next(route for route in ordered if address in targets[route]))
        for address in addresses.values()
    ]


def _senders(
    sources: _Network | None, state: KernelState, *, own: Sequence[Route], node_ip: str
) -> Iterator[Sender]:
    """Yield one sender in `sources` of each kind: the node, its pods, other nodes' pods and its LAN.

    Other networks are left out, because the owner may isolate them on purpose.
    """
    yield Sender()
    if sources is None:
        return
    if node_ip and _contains(sources, ip_network(node_ip)):
        yield Sender(node_ip)
    local = {each.address for each in state.addresses}
    lan = {each.index for each in state.addresses if each.address == node_ip}
    kinds = (
        [(each.target, each.index) for each in own if _leads_to_pod(each)],
        [(each.target, each.index) for each in own if each.gateway],
        [(f"{each.address}/{each.prefix}", each.index) for each in state.addresses if each.index in lan],
    )
    for networks in kinds:
        candidates = (
            Sender(address, index)
            for cidr, index in networks
            for address in _common_hosts(ip_network(cidr, strict=False), sources)
            if address not in local
        )
        yield from islice(candidates, 1)


def _common_hosts(one: _Network, other: _Network) -> Iterator[str]:
    if _contains(one, other):
        yield from map(str, other.hosts())
    elif _contains(other, one):
        yield from map(str, one.hosts())


def _contains(outer: _Network, inner: _Network) -> bool:
    return outer.prefixlen <= inner.prefixlen and inner.network_address in outer


def _leads_to_pod(route: Route) -> bool:
    return route.target.endswith(f"/{address_bits(route.target)}")
