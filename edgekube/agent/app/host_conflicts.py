"""Find the addresses and programs of the machine that conflict with the cluster. This sends no traffic."""

import asyncio
from collections.abc import Collection, Iterable, Iterator, Sequence
from contextlib import suppress
from ipaddress import ip_address, ip_network
from pathlib import Path

from edgekube.agent.app.listeners import read_listeners
from edgekube.agent.network.services.proxy import ServiceProxy
from edgekube.api.edge.listeners import Listener
from edgekube.config.membership import ClusterFacts
from edgekube.host.network.base import NetworkError, NodeAddress
from edgekube.host.network.netlink.host_addresses import LinuxHostAddresses
from edgekube.host.network.node_address import AddressPreference
from edgekube.lib.health_checks import keep_reporting
from edgekube.lib.net.hosts import is_loopback
from edgekube.lib.problems import Problem

PERIOD_SECONDS = 40.0


def plan_address_problems(
    addresses: Sequence[NodeAddress], preference: AddressPreference, *, cidrs: Collection[str]
) -> Iterator[Problem]:
    """Yield a problem if the configured address is gone, or if an interface uses the cluster's CIDRs."""
    if preference.address:
        key, value = "node-ip", preference.address
        exists = is_loopback(value) or ip_address(value) in {ip_address(each.address) for each in addresses}
    else:
        key, value = "node-interface", preference.interface
        exists = value in {"", *(each.interface for each in addresses)}
    if addresses and not exists:  # A machine without any address is offline.
        message = f"The setting {key} is {value}, but the machine uses {addresses[0].address}."
        yield Problem(reason="NodeAddressMissing", message=message, values={"key": key})
    for each in addresses:
        for cidr in filter(None, cidrs):
            if ip_address(each.address) in ip_network(cidr):
                message = f"The interface {each.interface} has {each.address}, in the cluster's CIDR {cidr}."
                yield Problem(reason="NetworkOverlapsCluster", message=message)


def find_shadowed_ports(ports: Iterable[tuple[Listener, str]], folder: Path) -> list[Problem]:
    """Return a problem for each forwarded port on which a program listens, according to a /proc/net."""
    sockets = set(read_listeners(folder, only_wildcard=True))
    return [
        Problem(
            reason="PortShadowed",
            message=f"A program on the machine listens on {port}, and gets the connections for {owner}.",
            values={"port": str(port.port)},
        )
        for port, owner in sorted(ports)
        if port in sockets
    ]


async def report_conflicts(proxy: ServiceProxy, facts: ClusterFacts, *, node: AddressPreference) -> None:
    """Report each conflict that two consecutive checks find, until canceled."""
    cidrs = (facts.cluster_cidr, facts.cluster_cidr6, facts.service_cidr, facts.service_cidr6)

    async def find() -> list[Problem]:
        found: list[Problem] = []
        with suppress(NetworkError, OSError):
            async with LinuxHostAddresses() as host:
                found += plan_address_problems(await host.addresses(), node, cidrs=cidrs)
            if ports := set(proxy.machine_ports()):
                found += await asyncio.to_thread(find_shadowed_ports, ports, Path("/proc/net"))
        return found

    await keep_reporting(find, grace_seconds=PERIOD_SECONDS / 2, interval_seconds=PERIOD_SECONDS)
