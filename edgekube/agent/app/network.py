"""Set up the node's pod network and its routes to other nodes, and track the node's IP address."""

import asyncio
import logging
import os
import socket
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from ipaddress import ip_network
from pathlib import Path
from urllib.parse import urlsplit

from edgekube.agent.app.proxy_addresses import ProxyAddresses
from edgekube.agent.app.sites import AgentParts, SiteRoutes
from edgekube.agent.kubelet.kubelet import Kubelet
from edgekube.agent.network.routing.blocking_chains import (
    SamplePacket,
    sample_kubelet_packet,
    sample_lan_packets,
    sample_node_packets,
    sample_packets,
)
from edgekube.agent.network.routing.peers import plan_peers
from edgekube.agent.network.routing.routes import NodeRoutes
from edgekube.agent.network.services import address_announcer
from edgekube.agent.state.cluster_cache import ClusterCache
from edgekube.api.edge.board_annotations import PROBE_KEY_ANNOTATION, PROBES_LABEL
from edgekube.api.edge.reserved_ports import NEIGHBORS
from edgekube.api.resource import Key
from edgekube.config.kubelet import KubeletConfig
from edgekube.config.membership import ClusterFacts
from edgekube.config.paths import AgentPaths
from edgekube.host.board.interfaces import lan_interfaces
from edgekube.host.network import vxlan
from edgekube.host.network.base import NetworkError, NodeAddress
from edgekube.host.network.config import NodeNetworkConfig
from edgekube.host.network.foreign_rules import ClusterTraffic
from edgekube.host.network.netlink.host_addresses import LinuxHostAddresses
from edgekube.host.network.nftables import uplink_counter
from edgekube.host.network.node_address import (
    AddressPreference,
    ClusterHosts,
    NodeAddressLoop,
    choose_secondary_address,
    initial_address,
)
from edgekube.host.network.peer_routes import RoutingMode
from edgekube.host.network.pods.linux import LinuxPodNetwork
from edgekube.host.network.sysctl import has_ipv6
from edgekube.host.runtime.registry.lan import Lan
from edgekube.lib.problems import Problem, Problems
from edgekube.lib.supervisor import Component, LoopGroup
from edgekube.protocol.base import Transport

log = logging.getLogger(__name__)

_RETRY_SECONDS = 5.0
"""The delay before retrying a failed setup of the pod network, or a failed switch to a new pod CIDR."""
_SETUP_FAILED = "PodNetworkSetupFailed"
_NODE_PORTS = {RoutingMode.AUTO: NEIGHBORS, RoutingMode.VXLAN: vxlan.PORT}
"""The UDP port that each routing mode needs between the nodes of one LAN."""


@dataclass(frozen=True, slots=True, kw_only=True)
class NetworkOptions:
    """The network options of `edgekube agent`."""

    directory: Path
    """The directory that records the IP addresses allocated to pods."""
    mode: str = ""
    """The routing mode: `auto`, `routes` or `vxlan`. "" uses the cluster's setting."""
    node: AddressPreference
    probe_key: str = ""
    """The key that signs the probes with which nodes detect their neighbors."""
    kubelet_port: int = 0
    """The kubelet port, which the host's firewall must not block for pods. 0 means that it is closed."""


class NodeNetwork:
    """The pod network, and the tasks that keep its routes and the node's address up to date."""

    def __init__(
        self,
        options: NetworkOptions,
        facts: ClusterFacts,
        cache: ClusterCache,
        name: str,
        *,
        node_ips: tuple[str, str],
        problems: Problems,
    ) -> None:
        self._options = options
        self._proxies = ProxyAddresses(os.environ)
        self._facts = facts
        self._cache = cache
        self._name = name
        self._problems = problems
        self._stored_address = _stored_address(cache, name)
        self._create_lock = asyncio.Lock()
        self._changed = asyncio.Event()
        cache.nodes.subscribe(lambda _old, _new: self._changed.set())
        self._network: LinuxPodNetwork | None = None
        self._routes: NodeRoutes | None = None
        self._sites: SiteRoutes | None = None
        self._probes = (options.mode or facts.network) == RoutingMode.AUTO
        self.opened = asyncio.Event()
        """Set once the pod network has been set up."""
        self.node_ips = node_ips
        """The node's primary IP address, and its address of the other IP family.

        The second is "" unless the cluster is dual-stack.
        """

    def announce(self, config: KubeletConfig) -> KubeletConfig:
        """Return `config` with the Node label and annotation that enable reachability probes.

        Other nodes send these probes to test whether they can reach this node without a tunnel. If the probes
        are disabled, `config` is returned unchanged.
        """
        if not self._probes:
            return config
        key = {PROBE_KEY_ANNOTATION: self._options.probe_key}
        return replace(config, labels={**config.labels, PROBES_LABEL: "true"}, annotations=key)

    def lan(self, paths: AgentPaths) -> Lan:
        """Return the settings for sharing container image layers with nodes on the same LAN."""
        return Lan(self._own_address, self._neighbor_addresses, paths.broker_certificate, paths.key)

    def _own_address(self) -> str:
        """Return the IP address that other nodes on the same LAN use to reach this node."""
        return self._sites.own if self._sites else ""

    def _neighbor_addresses(self) -> frozenset[str]:
        """Return the addresses of the nodes that responded to this node's reachability probes."""
        peers = self._sites.sites.neighbors().values() if self._sites else ()
        return frozenset(peer.address for peer in peers if peer.probe_key)

    async def open(self) -> LinuxPodNetwork:
        """Return the pod network. The first call waits for the node's pod CIDR and sets the network up.

        Raises:
            NetworkError: The setup failed. The next call tries again.
        """
        async with self._create_lock:
            if self._network is None:
                try:
                    self._network = await self._create()
                except (NetworkError, OSError) as error:
                    self._problems.report(_setup_problem(error))
                    raise NetworkError(str(error)) from error
                self._problems.clear(_SETUP_FAILED)
                self.opened.set()
            return self._network

    async def wait_until_open(self) -> None:
        """Set up the pod network, and retry until that succeeds."""
        while self._network is None:
            try:
                await self.open()
            except NetworkError:
                await asyncio.sleep(_RETRY_SECONDS)

    async def sample_packets(self, traffic: ClusterTraffic) -> list[SamplePacket]:
        """Return examples of the network packets that pods send and receive.

        They are used to check that no other program's firewall rules block pod traffic.
        """
        if self._network is None:
            return []
        async with LinuxHostAddresses() as host:
            addresses = await host.addresses()
        lan = next((item.interface for item in addresses if item.default), "")
        # Include the DNS server only for pods of the same IP family.
        dns = self._facts.cluster_dns
        pods = [str(ip_network(cidr)[2]) for cidr in self._network.pod_cidrs if cidr]
        packets = [
            probe
            for pod in pods
            for probe in sample_packets(pod, dns if (":" in dns) == (":" in pod) else "", lan=lan)
        ]
        table = plan_peers(self._cache.nodes, self._name)
        node = table.own
        pod = next((each for each in pods if (":" in each) == (":" in node)), "")
        if not (node and pod):
            return packets
        lan = next((item.interface for item in addresses if item.address == node), lan)
        peers = (each.address for each in table.peers.values() if (":" in each.address) == (":" in node))
        peer = min(peers, default="")
        packets += sample_lan_packets(pod, node, lan=lan, peer=peer, ingress_ports=traffic.ingress_ports)
        if self._options.kubelet_port:
            packets.append(sample_kubelet_packet(pod, node, port=self._options.kubelet_port))
        if peer and (port := _NODE_PORTS.get(self._network.config.mode)):
            packets += sample_node_packets(peer, node, lan=lan, port=port)
        return packets

    async def bytes_beyond_lan(self, interface: str) -> Mapping[str, int]:
        """Return a network interface's byte counters for traffic to and from outside the LAN.

        This traffic counts against the node's data budget, which limits usage on a metered connection.
        """
        cidrs = tuple(filter(None, (self._facts.cluster_cidr, self._facts.cluster_cidr6)))
        return await bytes_beyond_lan(interface, pod_cidrs=cidrs, proxies=await self._proxies.current())

    async def follow_address(self, kubelet: Kubelet, transport: Transport) -> None:
        """Update the kubelet and reconnect whenever the node's IP address changes, until canceled."""

        def on_address_change(address: str, other: str) -> None:
            if address != self.node_ips[0]:
                transport.reconnect()
            kubelet.set_node_ip(address, other)
            self.node_ips = (address, other)

        async def cluster() -> ClusterHosts:
            return _cluster_hosts(self._cache, self._facts)

        async with LinuxHostAddresses() as host:
            await NodeAddressLoop(
                host,
                self._options.node,
                on_address_change,
                initial=self.node_ips,
                stored=self._stored_address,
                cluster=cluster,
                dual=self._facts.dual_stack,
                ipv6=self._facts.ipv6_first,
            ).run()

    async def follow_subnets(self, report: Callable[[list[str], list[str]], None]) -> None:
        """Pass the node's subnets and routers to `report` at regular intervals, until canceled."""
        await address_announcer.follow_subnets(report, ipv6=bool(self._facts.cluster_cidr6))

    def rules_changed(self) -> None:
        """Recheck the pod network's nftables rules after another program has changed the ruleset."""
        if self._routes is not None:
            self._routes.rules_changed()

    async def follow_nodes(self, kubelet: Kubelet, parts: AgentParts) -> None:
        """Keep the routes to pods on other nodes up to date until canceled."""
        network = await self.open()
        if self._probes and self._sites is None:
            self._sites = SiteRoutes(
                network, parts, name=self._name, probe_key=self._options.probe_key, resync=self._resync
            )
        if self._routes is None:
            self._routes = NodeRoutes(
                self._cache, self._sites or network, self._name, on_conflict=kubelet.set_network_problem
            )
        async with LinuxHostAddresses() as host, LoopGroup() as group:
            if self._sites is not None:
                group.start(Component("sites", self._sites.run))
            group.start(Component("nodes", self._routes.run))
            group.start(Component("host-addresses", partial(self._routes.watch, host.changed)))
            group.start(Component("pod-interfaces", partial(self._routes.watch, network.changed)))
            group.start(Component("pod-cidr", partial(self._follow_cidr, network)))

    def _resync(self) -> None:
        if self._routes is not None:
            self._routes.resync()

    async def _follow_cidr(self, network: LinuxPodNetwork) -> None:
        """Switch to a new pod CIDR when the Node object is deleted and created again."""
        while True:
            cidrs = await self._pod_cidrs(other_than=network.pod_cidrs)
            cidr_text = ",".join(filter(None, cidrs))
            try:
                await network.renumber(*cidrs)
            except NetworkError as error:
                log.warning("cannot switch to pod CIDR %s, retrying: %s", cidr_text, error)
                await asyncio.sleep(_RETRY_SECONDS)
                continue
            self._resync()
            log.warning(
                "new pods now get addresses from %s. Running pods keep their addresses until "
                "they are deleted",
                cidr_text,
            )

    async def _create(self) -> LinuxPodNetwork:
        cidr, cidr6 = await self._pod_cidrs()
        addressing = NodeNetworkConfig(
            pod_cidr=cidr,
            cluster_cidr=self._facts.cluster_cidr,
            pod_cidr6=cidr6,
            cluster_cidr6=self._facts.cluster_cidr6,
            service_cidr=self._facts.service_cidr,
            service_cidr6=self._facts.service_cidr6,
            addresses=(self._facts.cluster_dns,),
            mode=RoutingMode(self._options.mode or self._facts.network),
            ipv6_first=self._facts.ipv6_first,
        )
        network = LinuxPodNetwork(addressing, self._options.directory)
        await network.prepare()
        log.info(
            "pods on this node get their IP addresses from the pod CIDR %s",
            ",".join(filter(None, (cidr, cidr6))),
        )
        return network

    async def _pod_cidrs(self, *, other_than: tuple[str, str] = ("", "")) -> tuple[str, str]:
        """Wait until the node has pod CIDRs that differ from `other_than`.

        Returns:
            The IPv4 CIDR and the IPv6 CIDR, with "" for an unused family.
        """
        while True:
            node = self._cache.nodes.get(Key("", self._name))
            found = node.spec.pod_cidrs or (node.spec.pod_cidr,) if node is not None else ()
            ipv4 = next((cidr for cidr in found if cidr and ":" not in cidr), "")
            ipv6 = next((cidr for cidr in found if ":" in cidr), "") if self._facts.cluster_cidr6 else ""
            if ipv6 and ipv4 and not has_ipv6():
                log.warning("pods get no IPv6 addresses, because IPv6 is disabled in this kernel")
                ipv6 = ""
            if (ipv4 or ipv6) and (ipv4, ipv6) != other_than:
                return ipv4, ipv6
            self._changed.clear()
            await self._changed.wait()


def _setup_problem(error: Exception) -> Problem:
    return Problem(reason=_SETUP_FAILED, message=f"The agent cannot set up the pod network: {error}")


def _stored_address(cache: ClusterCache, name: str) -> str:
    """Return the primary address in the node's cached Node object, which survives a restart, or ""."""
    node = cache.nodes.get(Key("", name))
    addresses = node.status.addresses if node else ()
    return next((each.address for each in addresses if each.type == "InternalIP"), "")


def _cluster_hosts(cache: ClusterCache, facts: ClusterFacts) -> ClusterHosts:
    """Return the servers' current addresses, or those from the time of joining if none are cached."""
    found = cache.endpoint_slices.get(Key("default", "kubernetes"))
    current = [address for each in found.endpoints for address in each.addresses] if found else []
    return ClusterHosts(servers=current or [urlsplit(url).hostname or "" for url in facts.brokers])


async def current_node_ips(
    preference: AddressPreference, facts: ClusterFacts, *, cache: ClusterCache, name: str
) -> tuple[str, str]:
    """Return the node's primary and secondary IP addresses.

    The secondary address is "" if the node is not dual-stack. If the addresses cannot be read, the node
    starts like one that has none, and `NodeNetwork.follow_address` supplies them later.
    """
    found: Sequence[NodeAddress] = ()
    try:
        async with LinuxHostAddresses() as host:
            found = await host.addresses()
    except (NetworkError, OSError) as error:
        log.warning("cannot read this node's IP addresses: %s", error)
    address = initial_address(
        found,
        preference,
        stored=_stored_address(cache, name),
        cluster=_cluster_hosts(cache, facts),
        ipv6=facts.ipv6_first,
    )
    return address, choose_secondary_address(found, address) if facts.dual_stack else ""


async def bytes_beyond_lan(
    interface: str, *, pod_cidrs: Collection[str], proxies: Collection[tuple[str, int]]
) -> Mapping[str, int]:
    """Return an interface's byte counters for traffic to and from hosts outside its LAN.

    The result is empty if the interface has no LAN or the kernel cannot provide the counters.
    """

    def read() -> Mapping[str, int]:
        addresses = lan_interfaces().get(socket.if_nametoindex(interface), ())
        lans = [
            str(each.network if each.version == 4 else each.network.supernet(new_prefix=64))
            for each in addresses
            if not each.is_link_local
        ]
        return uplink_counter.read(interface, lans, pod_cidrs=pod_cidrs, proxies=proxies) if lans else {}

    try:
        return await asyncio.to_thread(read)
    except (NetworkError, OSError) as error:
        log.debug(
            "cannot measure LAN traffic on %s separately, so all traffic on this interface counts "
            "against the node's data budget: %s",
            interface,
            error,
        )
        return {}
