"""Find the addresses and programs of the machine that conflict with the cluster. This sends no traffic."""

from collections.abc import Collection, Iterator, Sequence
from contextlib import suppress
from ipaddress import ip_address, ip_network

from edgekube.agent.network.services.proxy import ServiceProxy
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
    usable = [each.address for each in addresses if not ip_address(each.address).is_link_local]
    if usable and not exists:  # A machine without such an address is offline, or is waiting for a lease.
        message = f"The setting {key} is {value}, but the machine uses {usable[0]}."
        yield Problem(reason="NodeAddressMissing", message=message, values={"key": key})
    for each in addresses:
        for cidr in filter(None, cidrs):
            if ip_address(each.address) in ip_network(cidr):
                message = f"The interface {each.interface} has {each.address}, in the cluster's CIDR {cidr}."
                yield Problem(reason="NetworkOverlapsCluster", message=message)


async def report_conflicts(proxy: ServiceProxy, facts: ClusterFacts, *, node: AddressPreference) -> None:
    """Report each conflict that two consecutive checks find, until canceled."""
    cidrs = (facts.cluster_cidr, facts.cluster_cidr6, facts.service_cidr, facts.service_cidr6)

    async def find() -> list[Problem]:
        found = proxy.port_conflicts()
        with suppress(NetworkError, OSError):
            async with LinuxHostAddresses() as host:
                found += plan_address_problems(await host.addresses(), node, cidrs=cidrs)
        return found

    await keep_reporting(find, grace_seconds=PERIOD_SECONDS / 2, interval_seconds=PERIOD_SECONDS)
