"""The parts of the agent, and the list of the loops that they run."""

import asyncio
import contextlib
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from edgekube.agent.app import health, host_files, os_updates
from edgekube.agent.app.authority import AuthorityExchange
from edgekube.agent.app.failover_check import FailoverCheck
from edgekube.agent.app.kubelet_api.activation import KubeletPort
from edgekube.agent.app.listeners import report_closed_ports
from edgekube.agent.app.network import NodeNetwork
from edgekube.agent.app.server_snapshot import SnapshotKeeper
from edgekube.agent.app.sites import AgentParts
from edgekube.agent.joining import node_certificates
from edgekube.agent.joining.credential_repair import CredentialRepair
from edgekube.agent.joining.enroll_process import (
    ServerSearch,
    stop_when_refused,
    stop_when_replaced,
    warn_of_ignored_options,
)
from edgekube.agent.kubelet.kubelet import Kubelet
from edgekube.agent.kubelet.offline.autonomy import Autonomy
from edgekube.agent.kubelet.static_pods.system_pods import DNS
from edgekube.agent.kubelet.status.hardware import HardwareMonitor
from edgekube.agent.kubelet.status.node_status import MAX_RUNTIME_OUTAGE_SECONDS
from edgekube.agent.kubelet.volumes.etc_files import HostFiles
from edgekube.agent.link.link import NodeLink
from edgekube.agent.link.time_sync import TimeSync
from edgekube.agent.network.dns.server import DnsServer
from edgekube.agent.network.policies.enforcer import NetworkPolicyEnforcer
from edgekube.agent.network.relays.localhost_ports import LocalhostNodePorts
from edgekube.agent.network.routing.firewall import FirewallKeeper
from edgekube.agent.network.services.address_announcer import ServiceAddressAnnouncer
from edgekube.agent.network.services.proxy import ServiceProxy
from edgekube.config.kubelet import KubeletConfig
from edgekube.config.membership import Membership
from edgekube.config.options import AgentOptions
from edgekube.config.paths import AgentPaths
from edgekube.host.board.system_files import SystemFiles
from edgekube.host.runtime.base import ContainerRuntime, RuntimeUnavailable
from edgekube.host.runtime.podman.runtime import PodmanRuntime
from edgekube.host.runtime.podman.service import PodmanService
from edgekube.lib.aio import Loop
from edgekube.lib.health_checks import keep_reporting
from edgekube.lib.problems import Problems
from edgekube.lib.process import single_heap
from edgekube.lib.supervisor import Component, Restart
from edgekube.protocol.mqtt import MqttTransport


@dataclass(frozen=True, slots=True, kw_only=True)
class Agent:
    """The parts of the agent, which `assembly.build_agent` has connected to each other.

    Attributes:
        stop: Ends the agent's process without stopping the pods.
        started: Set when the kubelet starts.
        podman: The podman service, or None if the node uses an external runtime.
        kubelet_port: The kubelet API, or None if its port is closed.
    """

    options: AgentOptions
    paths: AgentPaths
    member: Membership
    config: KubeletConfig
    problems: Problems
    stop: Callable[[], object]
    started: asyncio.Event

    transport: MqttTransport
    link: NodeLink
    time_sync: TimeSync
    server_search: ServerSearch
    credential_repair: CredentialRepair
    renewal: node_certificates.RenewalStatus
    authority: AuthorityExchange

    podman: PodmanService | None
    runtime: ContainerRuntime
    kubelet: Kubelet
    hardware: HardwareMonitor
    offline: Autonomy
    helper_cgroup: Loop
    local_api: Loop
    kubelet_port: KubeletPort | None

    network: NodeNetwork
    proxy: ServiceProxy
    host_conflicts: Loop
    conntrack: Loop
    firewall: FirewallKeeper
    broker_guard: Loop
    policies: NetworkPolicyEnforcer
    dns: DnsServer
    localhost_ports: LocalhostNodePorts
    service_addresses: ServiceAddressAnnouncer

    def components(self) -> Iterator[Component]:
        """Yield all long-lived components of the agent, in the order in which they start."""
        link = self.link
        kubelet = self.kubelet
        network = self.network
        until_done = partial(Component, restart=Restart.ON_FAILURE)
        after_network = partial(Component, after=network.opened.wait)

        # The connection to the server.
        yield Component("time", self.time_sync.run)
        streams = SnapshotKeeper(self.paths.server_snapshot, kubelet.stream_handler)
        yield Component("link", partial(link.run, streams.serve))
        yield Component("server-search", self.server_search.run)
        failover = FailoverCheck(link, self.config.node_name, broker_address=self.transport.peer_address)
        yield Component("failover-check", failover.run)
        yield Component("credentials", self.credential_repair.run)
        yield Component(
            "certificate", partial(node_certificates.keep_renewed, link, self.paths, status=self.renewal)
        )
        yield Component("authority", self.authority.run)
        yield until_done("ignored-options", partial(warn_of_ignored_options, self.options, self.member))
        yield until_done("duplicate", partial(stop_when_refused, link.refused, self.paths, stop=self.stop))
        yield until_done("succession", partial(stop_when_replaced, self.options, self.paths, stop=self.stop))

        # The pods and the node.
        if self.podman is not None:
            yield Component("podman", self.podman.run)
        if isinstance(self.runtime, PodmanRuntime):
            yield until_done("image-store", partial(self.runtime.maintain, kubelet.wait_for_apps))
            yield Component("apparmor", partial(keep_reporting, self.runtime.find_problems, self.problems))
        yield Component("helper-cgroup", self.helper_cgroup)
        yield Component("hardware", self.hardware.run)
        yield Component("offline", partial(self.offline.run, kubelet.workers, kubelet.budget))
        yield Component("kubelet", kubelet.run, after=self._wait_for_podman)
        yield Component("local-api", self.local_api)
        yield Component(
            "problems", partial(health.publish, self.problems, kubelet, data_dir=self.options.data_dir)
        )
        yield Component(
            "machine", partial(health.check_machine, self.options, self.config, problems=self.problems)
        )
        yield Component("runtime-check", partial(health.check_pod_workers, kubelet, self.problems))
        yield until_done(
            "os-updates",
            partial(
                os_updates.keep_annotating,
                SystemFiles(Path("/")),
                kubelet.annotate,
                wait_for_apps=kubelet.wait_for_apps,
                may_refresh=partial(os_updates.may_refresh_lists, self.link.cache, self.config.node_name),
            ),
        )
        yield until_done("heap", single_heap.keep_trimmed)

        # The network.
        yield until_done("address", partial(network.follow_address, kubelet, self.transport))
        yield Component("host-files", partial(host_files.follow, self.config, self._host_files_changed))
        yield until_done("subnets", partial(network.follow_subnets, self._report_subnets))
        yield until_done("pod-network", network.wait_until_open)
        yield after_network("routes", self._follow_nodes)
        yield after_network("proxy", self.proxy.run)
        yield after_network("host-conflicts", self.host_conflicts)
        yield after_network("conntrack", self.conntrack)
        yield after_network("firewall", self.firewall.run)
        yield after_network("broker-guard", self.broker_guard)
        yield after_network("policies", self.policies.run)
        yield after_network("dns", partial(kubelet.system_pods.run, DNS, self.dns.run))
        yield after_network("dns-upstreams", partial(keep_reporting, self.dns.upstreams.find_problems))
        yield after_network("localhost-ports", self.localhost_ports.run)
        yield after_network("listeners", partial(report_closed_ports, kubelet.workers, link.cache.services))
        yield after_network("announcer", self.service_addresses.send_packets)
        yield after_network("service-addresses", self.service_addresses.run)
        if self.kubelet_port is not None:
            yield after_network("kubelet-api", self.kubelet_port.run)

    def rules_changed(self) -> None:
        """Make every part that owns nftables rules check them."""
        for part in (self.proxy, self.policies, self.network, self.firewall):
            part.rules_changed()

    async def _wait_for_podman(self) -> None:
        """Give podman time to start, and then let the kubelet start even if podman is down.

        The wait keeps the node Ready during a restart of the agent. Without podman, the kubelet reports that
        the node is not ready.
        """
        if self.podman is not None and not self.started.is_set():
            with contextlib.suppress(RuntimeUnavailable):
                await self.podman.ready(timeout_seconds=MAX_RUNTIME_OUTAGE_SECONDS)
        self.started.set()

    async def _follow_nodes(self) -> None:
        parts = AgentParts(link=self.link, transport=self.transport, proxy=self.proxy)
        await self.network.follow_nodes(self.kubelet, parts)

    def _report_subnets(self, subnets: list[str], routers: list[str]) -> None:
        self.kubelet.set_subnets(subnets, routers)
        self.server_search.set_subnets(subnets)

    def _host_files_changed(self, files: HostFiles) -> None:
        if servers := host_files.upstream_servers(files, self.config.cluster_dns):
            self.dns.set_upstreams(servers)
        self.kubelet.set_host_files(files)
