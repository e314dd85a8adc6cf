"""Assemble the components that route pod traffic to nodes that are not directly reachable.

A site is a group of nodes that can reach each other without a tunnel. Each node sends reachability probes to
find the other nodes of its site. Packets for pods at other sites are routed to a TUN device, which the code
calls the trap. A packet on that device triggers the setup of a WireGuard tunnel.
"""

import asyncio
import logging
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, suppress
from dataclasses import dataclass
from ipaddress import ip_address, ip_network

from edgekube.agent.link.link import NodeLink
from edgekube.agent.network.services.proxy import ServiceProxy
from edgekube.agent.network.sites.coordinator import SiteEffects, Sites
from edgekube.agent.network.sites.neighbors import NeighborTable
from edgekube.agent.network.sites.tunnel import TunnelAccess
from edgekube.agent.state.reporter import node_warning
from edgekube.api.edge.reserved_ports import FORWARDED_BROKER
from edgekube.host.network.base import NetworkError, Peer
from edgekube.host.network.netlink.rtnetlink import Rtnetlink
from edgekube.host.network.pods.linux import LinuxPodNetwork
from edgekube.host.network.wireguard.base import Tunnel
from edgekube.host.network.wireguard.trap import PacketTrap
from edgekube.lib.problems import EXPECTED
from edgekube.protocol.base import ConnectionState
from edgekube.protocol.mqtt import MqttTransport
from edgekube.protocol.tunnel_messages import TunnelChanged
from edgekube.protocol.wire import MessageKind

log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True, kw_only=True)
class AgentParts:
    """The agent components needed to route pod traffic to nodes that are not directly reachable."""

    link: NodeLink
    transport: MqttTransport
    proxy: ServiceProxy


class SiteRoutes:
    """Routes pod traffic to other nodes, directly if possible and otherwise through WireGuard.

    This class implements the PeerRoutes interface.
    """

    def __init__(
        self,
        network: LinuxPodNetwork,
        parts: AgentParts,
        *,
        name: str,
        probe_key: str,
        resync: Callable[[], None],
    ) -> None:
        self._network = network
        self._parts = parts
        self._name = name
        self._cidrs = tuple(filter(None, (network.config.cluster_cidr, network.config.cluster_cidr6)))
        access = TunnelAccess(
            open=self._open_tunnel,
            request=parts.link.requests.tunnel,
            hosts=parts.transport.hosts,
        )
        self.sites = Sites(
            NeighborTable(name, probe_key),
            parts.proxy,
            access=access,
            cluster_cidrs=self._cidrs,
            effects=SiteEffects(resync_routes=resync, warn=self._warn, release=_release),
        )
        self.own = ""
        """The address at which other nodes reach this node."""
        self._trap = PacketTrap(self.sites.trapped)
        self._resync = resync
        parts.link.dispatcher.register(
            MessageKind.TUNNEL_CHANGED, TunnelChanged, lambda _e, _body: self.sites.tunnel.refresh()
        )
        parts.transport.on_connection_change(
            lambda state: self.sites.set_connected(is_connected=state is not ConnectionState.DISCONNECTED)
        )

    async def run(self) -> None:
        """Run the WireGuard tunnel, and test which nodes are reachable without it, until canceled."""
        self.sites.set_connected(is_connected=self._parts.link.connected)
        # This leads to a call of `set_peers`, which opens the trap and the socket for probes.
        self._resync()
        try:
            await self.sites.run()
        finally:
            self._trap.close()

    async def set_peers(self, peers: Mapping[str, Peer], *, own: str = "") -> None:
        """Test which nodes in `peers` are reachable without a tunnel, and add routes to them.

        Raises:
            NetworkError: The routes cannot be updated.
        """
        self.own = own
        routed: set[str] = set()
        if peers:
            async with Rtnetlink() as kernel:
                routed = {route.target for route in await kernel.routes() if route.gateway}
                await self._set_trap(kernel, own)
        try:
            self.sites.set_peers(peers, own, routed=routed)
        finally:
            neighbors = self.sites.neighbors()
            remote = [
                cidr for name, peer in peers.items() if name not in neighbors for cidr in peer.pod_cidrs
            ]
            await self._network.set_peers(neighbors, own=own, remote=remote)

    async def restore(self) -> None:
        """Restore the pod network's nftables rules."""
        await self._network.restore()

    async def _set_trap(self, kernel: Rtnetlink, own: str) -> None:
        # Skip a pod CIDR that contains this node's or the server's address. Trapping it would break the
        # connection to the server.
        cidrs = [
            cidr for cidr in self._cidrs if not _contains_any(cidr, (own, *self._parts.transport.hosts()))
        ]
        self.sites.trap_problem = (
            ""
            if cidrs
            else (
                "the tunnel to nodes on other networks cannot be used because the cluster CIDR "
                "contains this node's or the server's address"
            )
        )
        try:
            await self._trap.ensure(kernel, self._network.config, cidrs=cidrs)
        except (OSError, NetworkError) as error:
            self.sites.trap_problem = (
                f"the tunnel to nodes on other networks needs a TUN device (modprobe tun): {error}"
            )

    def _open_tunnel(self) -> AbstractAsyncContextManager[Tunnel]:
        if any(port == FORWARDED_BROKER for _, port in self._parts.transport.brokers()):
            raise NetworkError(
                "a node that uses wss:// has no tunnel to other sites. Keep each Service's traffic "
                "at its site with `trafficDistribution: PreferSameZone`"
            )
        from edgekube.host.network.wireguard.linux import open_tunnel  # noqa: PLC0415 - most clusters have one site

        return open_tunnel(self._network.config.gateways)

    def _warn(self, reason: str, message: str) -> None:
        log.warning("%s", message, extra=EXPECTED)
        self._parts.link.reporter.event(node_warning(self._name, reason, message=message))


def _contains_any(cidr: str, hosts: Iterable[str]) -> bool:
    for host in hosts:
        with suppress(ValueError):
            if ip_address(host) in ip_network(cidr):
                return True
    return False


async def _release(cidrs: Sequence[str]) -> int:
    """Delete the conntrack entries of unanswered flows to these CIDRs.

    Return the number of deleted entries.
    """
    from edgekube.host.network.nftables.conntrack import delete_unanswered_flows  # noqa: PLC0415 - rarely needed

    return await asyncio.to_thread(delete_unanswered_flows, cidrs)
