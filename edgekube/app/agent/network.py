"""Sets up the node's network: pod network, routes to other nodes' pods, and the node's own address."""

import asyncio
import logging
from collections.abc import Mapping
from dataclasses import dataclass, replace
from ipaddress import ip_network
from pathlib import Path

from edgekube.api.edge.boards import PROBE_KEY_ANNOTATION, PROBES_LABEL
from edgekube.api.resource import Key
from edgekube.app.agent import uplink
from edgekube.app.agent.sites import AgentParts, SiteRoutes
from edgekube.config.membership import ClusterFacts
from edgekube.config.paths import AgentPaths
from edgekube.network.base import NetworkError
from edgekube.network.config import NodeNetworkConfig
from edgekube.network.netlink.host_addresses import LinuxHostAddresses
from edgekube.network.peer_routes import RoutingMode
from edgekube.network.pods.linux import LinuxPodNetwork
from edgekube.network.sysctl import has_ipv6
from edgekube.node.common.config import KubeletConfig
from edgekube.node.kubelet import Kubelet
from edgekube.node.status.address import (
    AddressPreference,
    NodeAddressLoop,
    choose_address,
    choose_secondary_address,
)
from edgekube.node_state.cluster_cache import ClusterCache
from edgekube.proxy.routing.blocking_chains import SamplePacket, sample_packets
from edgekube.proxy.routing.routes import NodeRoutes
from edgekube.runtime.registry.lan import Lan
from edgekube.transport.base import Transport

log = logging.getLogger(__name__)

_RETRY = 5.0
"""Seconds until another try at a new pod CIDR."""


@dataclass(frozen=True, slots=True, kw_only=True)
class NetworkOptions:
    """Network options of `edgekube agent`."""

    directory: Path
    """Where the pods' addresses are noted."""
    mode: str = ""
    """`auto`, `routes` or `vxlan`; "": as the cluster has it."""
    node: AddressPreference
    probe_key: str = ""
    """Signs the probes for neighbours."""


class NodeNetwork:
    """The pod network, and the tasks that keep its routes and the node's address up to date."""

    def __init__(
        self,
        preference: NetworkOptions,
        facts: ClusterFacts,
        cache: ClusterCache,
        name: str,
        *,
        node_ips: tuple[str, str],
    ) -> None:
        self._preference = preference
        self._facts = facts
        self._cache = cache
        self._name = name
        self._making = asyncio.Lock()
        self._changed = asyncio.Event()
        cache.nodes.subscribe(lambda _old, _new: self._changed.set())
        self._network: LinuxPodNetwork | None = None
        self._routes: NodeRoutes | None = None
        self._sites: SiteRoutes | None = None
        self._probes = (preference.mode or facts.network) == RoutingMode.AUTO
        self.node_ips = node_ips
        """The node's address when the agent started, and that of the other IP family in dual-stack clusters."""

    def announce(self, config: KubeletConfig) -> KubeletConfig:
        """Return `config` with what other nodes need to probe this one."""
        if not self._probes:
            return config
        key = {PROBE_KEY_ANNOTATION: self._preference.probe_key}
        return replace(config, labels={**config.labels, PROBES_LABEL: "true"}, annotations=key)

    def lan(self, paths: AgentPaths) -> Lan:
        """Return with whom pulls share layers."""
        return Lan(self._own_address, self._neighbour_addresses, paths.broker_certificate, paths.key)

    def _own_address(self) -> str:
        """Return the address that neighbours know this node by."""
        return self._sites.own if self._sites else ""

    def _neighbour_addresses(self) -> frozenset[str]:
        """Return the addresses of the nodes that answer this one's probes."""
        peers = self._sites.sites.neighbours().values() if self._sites else ()
        return frozenset(peer.address for peer in peers if peer.probe_key)

    async def open(self) -> LinuxPodNetwork:
        """Return the network; waits for the CIDR. Raises NetworkError; the next call tries again."""
        async with self._making:
            if self._network is None:
                self._network = await self._make()
            return self._network

    async def sample_packets(self) -> list[SamplePacket]:
        """Return packets of pods that no other program's rules should stop."""
        if self._network is None:
            return []
        async with LinuxHostAddresses() as host:
            lan = next((item.interface for item in await host.addresses() if item.default), "")
        # To the DNS server from pods of its family.
        dns = self._facts.cluster_dns
        pods = [str(ip_network(cidr)[2]) for cidr in self._network.pod_cidrs if cidr]
        return [
            probe
            for pod in pods
            for probe in sample_packets(pod, dns if (":" in dns) == (":" in pod) else "", lan=lan)
        ]

    async def bytes_beyond_lan(self, interface: str) -> Mapping[str, int]:
        """Return the counters of an interface that the data budget is charged by."""
        cidrs = tuple(filter(None, (self._facts.cluster_cidr, self._facts.cluster_cidr6)))
        return await uplink.bytes_beyond_lan(interface, pod_cidrs=cidrs)

    async def follow_address(self, kubelet: Kubelet, transport: Transport) -> None:
        """Tell `kubelet` when the node's address changes, and connect from the new one, until cancelled."""
        known = [self.node_ips[0]]

        def tell(address: str, other: str) -> None:
            if address != known[0]:
                known[0] = address
                transport.reconnect()
            kubelet.set_node_ip(address, other)

        async with LinuxHostAddresses() as host:
            await NodeAddressLoop(
                host,
                self._preference.node,
                tell,
                known=self.node_ips,
                dual=self._facts.dual_stack,
                ipv6=self._facts.ipv6_first,
            ).run()

    def rules_changed(self) -> None:
        """Look whether pods' packet rules are still there: some program changed nftables."""
        if self._routes is not None:
            self._routes.rules_changed()

    async def follow_nodes(self, kubelet: Kubelet, parts: AgentParts) -> None:
        """Keep the ways to other nodes' pods until cancelled."""
        network = await self.open()
        async with LinuxHostAddresses() as host, asyncio.TaskGroup() as group:
            if self._probes:
                self._sites = SiteRoutes(
                    network, parts, name=self._name, probe_key=self._preference.probe_key, resync=self._resync
                )
                group.create_task(self._sites.run(), name="sites")
            routes = NodeRoutes(
                self._cache,
                self._sites or network,
                self._name,
                host=host,
                on_conflict=kubelet.set_network_problem,
            )
            self._routes = routes
            group.create_task(routes.run(), name="routes")
            group.create_task(self._follow_cidr(network), name="pod-cidr")

    def _resync(self) -> None:
        if self._routes is not None:
            self._routes.resync()

    async def _follow_cidr(self, network: LinuxPodNetwork) -> None:
        """Take up another pod CIDR: the Node object was deleted and made again."""
        while True:
            cidrs = await self._pod_cidrs(other_than=network.pod_cidrs)
            said = ",".join(filter(None, cidrs))
            try:
                await network.renumber(*cidrs)
            except NetworkError as error:
                log.warning("pod CIDR %s: %s", said, error)
                await asyncio.sleep(_RETRY)
                continue
            self._resync()
            log.warning(
                "pods get addresses from %s now; those that run keep theirs until they are deleted", said
            )

    async def _make(self) -> LinuxPodNetwork:
        cidr, cidr6 = await self._pod_cidrs()
        addressing = NodeNetworkConfig(
            pod_cidr=cidr,
            cluster_cidr=self._facts.cluster_cidr,
            pod_cidr6=cidr6,
            cluster_cidr6=self._facts.cluster_cidr6,
            service_cidr=self._facts.service_cidr,
            service_cidr6=self._facts.service_cidr6,
            addresses=(self._facts.cluster_dns,),
            mode=RoutingMode(self._preference.mode or self._facts.network),
            ipv6_first=self._facts.ipv6_first,
        )
        network = LinuxPodNetwork(addressing, self._preference.directory)
        await network.prepare()
        log.info("pods get addresses from %s", ",".join(filter(None, (cidr, cidr6))))
        return network

    async def _pod_cidrs(self, *, other_than: tuple[str, str] = ("", "")) -> tuple[str, str]:
        """Wait for the node's pod CIDRs of IPv4 and IPv6 ("" for none), or for others than it has."""
        while True:
            node = self._cache.nodes.get(Key("", self._name))
            found = node.spec.pod_cidrs or (node.spec.pod_cidr,) if node is not None else ()
            four = next((cidr for cidr in found if cidr and ":" not in cidr), "")
            six = next((cidr for cidr in found if ":" in cidr), "") if self._facts.cluster_cidr6 else ""
            if six and four and not has_ipv6():
                log.warning("pods get no IPv6 addresses: this kernel has IPv6 switched off")
                six = ""
            if (four or six) and (four, six) != other_than:
                return four, six
            self._changed.clear()
            await self._changed.wait()


async def current_node_ips(preference: AddressPreference, facts: ClusterFacts) -> tuple[str, str]:
    """Return the node's address, and that of the other IP family in dual-stack clusters."""
    async with LinuxHostAddresses() as host:
        found = await host.addresses()
    address = choose_address(found, preference, ipv6=facts.ipv6_first)
    return address, choose_secondary_address(found, address) if facts.dual_stack else ""
