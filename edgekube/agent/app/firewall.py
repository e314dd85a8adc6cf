"""Collect the addresses and ports that the host's firewall must allow for the cluster."""

import asyncio
from functools import partial

from edgekube.agent.app.network import NodeNetwork
from edgekube.agent.network.routing.firewall import FirewallKeeper
from edgekube.agent.network.services.reserved_ports import PortGuard, node_addresses
from edgekube.agent.state.cluster_cache import ClusterCache
from edgekube.api.edge.reserved_ports import DASHBOARD, DASHBOARD_BROKER, ETCD, NEIGHBORS, SSH
from edgekube.config.membership import ClusterFacts
from edgekube.host.board.listeners import ports_of_user
from edgekube.host.network import vxlan
from edgekube.host.network.base import Transport
from edgekube.host.network.firewall.linux import LinuxFirewall
from edgekube.host.network.foreign_rules import ClusterTraffic
from edgekube.lib.problems import Problems
from edgekube.lib.process.helper_users import INGRESS_USER

_ADMINISTRATOR_PORTS = frozenset({SSH, DASHBOARD, DASHBOARD_BROKER, ETCD})
"""Reserved ports that other nodes do not need. They stay under the control of the firewall."""


def build_firewall_keeper(
    facts: ClusterFacts, cache: ClusterCache, *, network: NodeNetwork, guard: PortGuard, problems: Problems
) -> FirewallKeeper:
    """Return the loop that keeps the host's firewall open, and make it follow the cluster's nodes."""
    keeper = FirewallKeeper(
        LinuxFirewall(),
        problems,
        traffic=partial(_cluster_traffic, facts, cache, guard=guard),
        sample_packets=network.sample_packets,
    )
    cache.nodes.subscribe(lambda _old, _new: keeper.rules_changed())
    return keeper


async def _cluster_traffic(facts: ClusterFacts, cache: ClusterCache, *, guard: PortGuard) -> ClusterTraffic:
    """Return the traffic that the cluster currently needs on this machine."""
    reserved = guard.reserved
    tcp_ports = reserved.ports - _ADMINISTRATOR_PORTS
    # The relay for other sites uses the broker's port number with UDP.
    udp_ports = {NEIGHBORS, vxlan.PORT} | (tcp_ports & guard.configured_ports)
    return ClusterTraffic(
        cluster_cidrs=tuple(filter(None, (facts.cluster_cidr, facts.cluster_cidr6))),
        nodes=frozenset[str]().union(*map(node_addresses, cache.nodes)),
        cluster_ports=frozenset(
            {(Transport.TCP, port) for port in tcp_ports} | {(Transport.UDP, port) for port in udp_ports}
        ),
        ingress_ports=await asyncio.to_thread(ports_of_user, INGRESS_USER.id),
    )
