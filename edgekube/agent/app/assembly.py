"""Create the parts of the agent, and connect them to each other. Nothing here starts a task."""

import asyncio
import hmac
import logging
import os
import time
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from pathlib import Path
from urllib.parse import urlsplit

from edgekube.agent.app import health, host_conflicts
from edgekube.agent.app.authority import AuthorityExchange
from edgekube.agent.app.broker_list import KEEP_ALIVE_SECONDS, BrokerList, joined_brokers
from edgekube.agent.app.components import Agent
from edgekube.agent.app.kubelet_api.activation import AllowedSources, KubeletPort
from edgekube.agent.app.local_api.activation import serve_on_demand
from edgekube.agent.app.local_volumes import volume_features
from edgekube.agent.app.network import NetworkOptions, NodeNetwork, current_node_ips
from edgekube.agent.joining import node_certificates
from edgekube.agent.joining.credential_repair import CredentialRepair
from edgekube.agent.joining.enroll_process import (
    ServerSearch,
)
from edgekube.agent.kubelet.assembly import KubeletAssembly
from edgekube.agent.kubelet.devices.board_devices import BoardDevices
from edgekube.agent.kubelet.eviction.helper_cgroup import HelperCgroup
from edgekube.agent.kubelet.kubelet import Kubelet, KubeletHooks
from edgekube.agent.kubelet.offline.autonomy import Autonomy
from edgekube.agent.kubelet.offline.fencing import FenceDependencies
from edgekube.agent.kubelet.offline.guard_process import fencing_kind, start_guard
from edgekube.agent.kubelet.offline.local_streams import LocalStreams
from edgekube.agent.kubelet.status.hardware import HardwareMonitor
from edgekube.agent.link.link import NodeLink
from edgekube.agent.link.time_sync import TimeSync
from edgekube.agent.network.dns.server import DnsServer
from edgekube.agent.network.policies.enforcer import NetworkPolicyEnforcer
from edgekube.agent.network.relays.localhost_ports import LocalhostNodePorts
from edgekube.agent.network.routing.broker_guard import BrokerGuard
from edgekube.agent.network.routing.firewall import FirewallKeeper
from edgekube.agent.network.services import proxy_health
from edgekube.agent.network.services.address_announcer import ServiceAddressAnnouncer
from edgekube.agent.network.services.cluster_addresses import cluster_addresses
from edgekube.agent.network.services.machine_sockets import MachineSockets
from edgekube.agent.network.services.proxy import ServiceProxy
from edgekube.agent.network.services.reserved_ports import PortGuard, node_addresses
from edgekube.agent.network.services.usage import ServiceUsage
from edgekube.agent.state.cluster_cache import ClusterCache
from edgekube.api.edge.board_annotations import (
    CONNECTION_ANNOTATION,
    EXTERNAL_RUNTIME_LABEL,
    SNAPSHOT_HOLDER_LABEL,
    WEBSOCKET_LABEL,
)
from edgekube.api.edge.dns import DNS_LISTEN_PORT
from edgekube.api.edge.offline_policy import FENCING_LABEL
from edgekube.api.edge.reserved_ports import DASHBOARD, DASHBOARD_BROKER, ETCD, FORWARDED_API, NEIGHBORS, SSH
from edgekube.api.types import core_v1
from edgekube.config.kubelet import KubeletConfig
from edgekube.config.membership import ClusterFacts, Membership
from edgekube.config.node_options import reservations
from edgekube.config.options import API_PORT, AgentOptions
from edgekube.config.paths import AgentPaths
from edgekube.config.websocket import last_server
from edgekube.host.board.checks.system import SERVER_TIME_MARKER
from edgekube.host.board.clock import LinuxClock
from edgekube.host.board.linux import LinuxBoard
from edgekube.host.board.listeners import ports_of_user
from edgekube.host.board.stats import written_bytes
from edgekube.host.board.system_files import SystemFiles
from edgekube.host.network import vxlan
from edgekube.host.network.base import Transport
from edgekube.host.network.firewall.linux import LinuxFirewall
from edgekube.host.network.foreign_rules import ClusterTraffic
from edgekube.host.network.nftables.policy_rules import NftablesPolicyRules
from edgekube.host.network.nftables.service_layout import ClusterCidrs
from edgekube.host.network.nftables.service_rules import NftablesServiceRules
from edgekube.host.network.node_address import AddressPreference
from edgekube.host.runtime.base import ClusterServers, ContainerRuntime
from edgekube.host.runtime.podman.images.options import PullOptions
from edgekube.host.runtime.podman.runtime import open_runtime
from edgekube.host.runtime.podman.service import PodmanService, ServicePaths
from edgekube.host.runtime.registry.destinations import ClusterAddresses
from edgekube.host.runtime.registry.lan import Lan
from edgekube.lib.aio import Loop
from edgekube.lib.filesystem.checked import DamagedFile, read_checked_mirror
from edgekube.lib.health_checks import keep_reporting
from edgekube.lib.net.hosts import url_host
from edgekube.lib.problems import HealthCheck, Problems
from edgekube.lib.process.helper_users import INGRESS_USER
from edgekube.protocol.base import Message
from edgekube.protocol.mqtt import MqttTransport, open_transport
from edgekube.protocol.options import TransportOptions
from edgekube.protocol.topics import Topics

log = logging.getLogger(__name__)


_ADMINISTRATOR_PORTS = frozenset({SSH, DASHBOARD, DASHBOARD_BROKER, ETCD})
"""Reserved ports that other nodes do not need. They stay under the control of the firewall."""


async def build_agent(
    options: AgentOptions,
    member: Membership,
    *,
    problems: Problems,
    started: asyncio.Event,
    stop: Callable[[], object],
) -> Agent:
    """Create all parts of the agent.

    Args:
        options: The agent's options.
        member: The node's name and the cluster settings.
        problems: Collects the agent's lasting problems and its repairs.
        started: An event that is set when the kubelet starts.
        stop: Ends the agent's process without stopping the pods.
    """
    paths = AgentPaths(options.data_dir)
    facts = member.facts
    name = member.node_name
    transport = open_transport(_transport_options(options, member, paths=paths))
    link = NodeLink(transport, facts.cluster, name, paths.desired_state, problems=problems)
    brokers = BrokerList(joined_brokers(options, member), link.cache.endpoint_slices, transport=transport)
    network = await _node_network(options, paths, member=member, link=link, problems=problems)
    policies = NetworkPolicyEnforcer(
        link.cache,
        NftablesPolicyRules(),
        network.open,
        node_name=name,
        cluster_cidrs=tuple(filter(None, (facts.cluster_cidr, facts.cluster_cidr6))),
        dns_address=facts.cluster_dns,
    )
    service = PodmanService(ServicePaths(paths.podman, options.run_dir), problems=problems)
    servers = ClusterServers(
        urls=partial(_api_servers, last_server(options.server, member.server), transport),
        shown_as=options.websocket_url,
        authority=paths.api_authority,
        certificate=paths.api_certificate,
        key=paths.key,
    )
    guard = PortGuard(
        name,
        servers=_servers(options, member),
        reporter=link.reporter,
        sockets=MachineSockets(paths.used_ports, server_ports=paths.local_server.ports),
    )
    runtime, images = _runtime(
        options,
        paths,
        podman=service,
        lan=network.lan(paths),
        cluster=partial(
            cluster_addresses,
            link.cache,
            (facts.cluster_cidr, facts.cluster_cidr6, facts.service_cidr, facts.service_cidr6),
            guard=guard,
        ),
        servers=servers,
        problems=problems,
    )
    rules = NftablesServiceRules(
        ClusterCidrs(
            service_cidr=facts.service_cidr,
            cluster_cidr=facts.cluster_cidr,
            service_cidr6=facts.service_cidr6,
            cluster_cidr6=facts.cluster_cidr6,
        )
    )
    usage = ServiceUsage(
        link.cache, link.service_usage, node_name=name, file=paths.desired_state / "used-services.json"
    )
    proxy = ServiceProxy(
        link.cache,
        rules,
        name,
        network=policies.open_network,
        own_addresses=(facts.cluster_dns,),
        health_port=proxy_health.PORT,
        status_port=proxy_health.STATUS_PORT,
        guard=guard,
        usage=usage,
        api_endpoint=(facts.cluster_dns, FORWARDED_API) if options.websocket_url else None,
    )
    config = network.announce(_kubelet_config(options, facts, name, network.node_ips))
    board_devices = BoardDevices(SystemFiles(Path("/")), options.run_dir / "firmware")
    renewal = node_certificates.RenewalStatus()
    time_sync = TimeSync(
        LinuxClock(),
        link,
        file=paths.clock,
        marker=Path(SERVER_TIME_MARKER),
        written_bytes=partial(written_bytes, SystemFiles(Path("/")), options.data_dir),
    )
    board = LinuxBoard(disk=options.data_dir, images=images)
    offline = Autonomy(link, config, facts=board.facts(), clock=time.time)
    hooks = KubeletHooks(
        fence=FenceDependencies(link.requests.renew_pod_leases, start_guard),
        services_ready=proxy.programmed,
        offline_run=offline.offline_run,
        on_summary=offline.backlog.record_usage,
        on_log_dropped=offline.backlog.record_log_gap,
        bytes_beyond_lan=network.bytes_beyond_lan,
        prepare_claimed=board_devices.prepare,
        agent_metrics=renewal.metrics,
        is_clock_trusted=time_sync.is_trusted,
        reaches_server=partial(_reaches_server, link, transport),
        is_server_starting=transport.is_server_starting,
        is_in_sync=lambda: link.in_sync,
        volume_features=partial(volume_features, cache=link.cache, paths=paths, servers=servers),
        problems=problems,
    )
    kubelet = KubeletAssembly(
        cache=link.cache,
        reporter=link.reporter,
        runtime=runtime,
        network=proxy.open_network,
        board=board,
        config=config,
        hooks=hooks,
    ).build()
    dns = DnsServer(
        link.cache,
        addresses=(facts.cluster_dns,),
        domain=facts.cluster_domain,
        port=DNS_LISTEN_PORT,
        usage=usage,
    )
    follow_metering(link, transport, name=name)

    def server_found(current: Membership) -> None:
        brokers.set_joined(joined_brokers(options, current))
        if current.node_name != name:
            log.warning("this node's new key was approved as node %s, restarting", current.node_name)
            stop()

    search = ServerSearch(options, member, transport=transport, found=server_found)
    kubelet_port = None
    if config.port:
        sources = AllowedSources(
            (facts.cluster_cidr, facts.cluster_cidr6, *config.allowed_cidrs), link.cache.nodes
        )
        kubelet_port = KubeletPort(config, kubelet.stream_handler, sources=sources, problems=problems)
    return Agent(
        options=options,
        paths=paths,
        member=member,
        config=config,
        problems=problems,
        stop=stop,
        started=started,
        transport=transport,
        link=link,
        time_sync=time_sync,
        server_search=search,
        credential_repair=CredentialRepair(paths, name, request=search.refresh, problems=problems),
        renewal=renewal,
        authority=AuthorityExchange(link, paths, workers=kubelet.workers),
        podman=None if options.runtime else service,
        runtime=runtime,
        kubelet=kubelet,
        hardware=HardwareMonitor(
            SystemFiles(Path("/")),
            options.data_dir.resolve(),
            board_devices=board_devices,
            devices=kubelet.devices,
            report=kubelet.set_hardware,
        ),
        offline=offline,
        helper_cgroup=HelperCgroup(config, board).run,
        local_api=_local_api(link, kubelet, name=name, options=options),
        kubelet_port=kubelet_port,
        network=network,
        proxy=proxy,
        host_conflicts=partial(
            host_conflicts.report_conflicts,
            proxy,
            facts,
            node=AddressPreference(options.node_ip, options.node_interface),
        ),
        conntrack=partial(keep_reporting, partial(health.find_full_conntrack, rules), grace_seconds=0),
        firewall=build_firewall_keeper(facts, link.cache, network=network, guard=guard, problems=problems),
        broker_guard=BrokerGuard(transport, (facts.cluster_cidr, facts.cluster_cidr6)).run,
        policies=policies,
        dns=dns,
        localhost_ports=LocalhostNodePorts(link.cache, may_listen=guard.may_listen),
        service_addresses=ServiceAddressAnnouncer(link.cache, name, problems=problems),
    )


def health_checks(agent: Agent) -> tuple[HealthCheck, ...]:
    """Return the checks that show whether the agent works."""
    facts = agent.member.facts
    return (
        health.disk_check(agent.options.data_dir),
        health.runtime_check(agent.runtime),
        health.handler_check(agent.kubelet, agent.runtime),
        health.pod_check(agent.kubelet),
        health.ssh_check(agent.kubelet, agent.config),
        health.connection_check(
            agent.link, agent.transport, brokers=joined_brokers(agent.options, agent.member)
        ),
        health.online_check(agent.link, agent.transport),
        health.dns_check(facts.cluster_dns, facts.cluster_domain),
    )


def _runtime(
    options: AgentOptions,
    paths: AgentPaths,
    *,
    podman: PodmanService,
    lan: Lan,
    cluster: Callable[[], ClusterAddresses],
    servers: ClusterServers,
    problems: Problems,
) -> tuple[ContainerRuntime, Path]:
    """Return the container runtime, and a directory on the disk that stores container images."""
    url = options.runtime or podman.url
    if url.startswith("docker:"):
        from edgekube.host.runtime import docker  # noqa: PLC0415 - few boards need it

        return docker.open_runtime(url, state=paths.root / "docker"), docker.data_root(url)
    node = options.node
    pulls = PullOptions(
        downloads=paths.podman / "downloads",
        registries=node.private_registry,
        lan=lan,
        cluster=cluster,
        servers=servers,
        localhost_fallback=node.localhost_registry_fallback,
        service=None if options.runtime else podman,
    )
    runtime = open_runtime(
        url, handlers=options.runtime_handlers, pulls=pulls, problems=problems, is_idle=podman.is_idle
    )
    return runtime, paths.podman


async def _reaches_server(link: NodeLink, transport: MqttTransport) -> bool:
    """Return whether the server responds, and whether the node could connect to it again.

    An open connection survives a broken resolver and many firewall rules, but only until the next boot.
    """
    return await link.requests.is_answered() and await transport.can_reconnect()


def _api_servers(server: str, transport: MqttTransport) -> tuple[str, ...]:
    """Return the URLs of the API servers, starting with the server whose broker the node is using."""
    joined = urlsplit(server)
    hosts = (transport.connected_host, joined.hostname, *sorted(transport.hosts()))
    return tuple(
        dict.fromkeys(f"https://{url_host(host)}:{joined.port or API_PORT}" for host in hosts if host)
    )


def _servers(options: AgentOptions, member: Membership) -> set[tuple[str, int]]:
    """Return the host and port of each MQTT broker and of the API server given by `--server`."""
    urls = [urlsplit(url) for url in (*joined_brokers(options, member), options.server)]
    return {(url.hostname, url.port) for url in urls if url.hostname and url.port}


def _transport_options(options: AgentOptions, member: Membership, *, paths: AgentPaths) -> TransportOptions:
    facts = member.facts
    name = member.node_name
    settings = TransportOptions(
        brokers=joined_brokers(options, member),
        client_id=f"{facts.cluster}-{name}",
        ca_certificate=paths.broker_authority,
        certificate=paths.broker_certificate,
        key=paths.key,
        will=Message(Topics(facts.cluster).node_will(name), b""),
        check_dates=False,
        shown_as=options.websocket_url,
    )
    return replace(settings, keep_alive_seconds=KEEP_ALIVE_SECONDS) if len(facts.brokers) > 1 else settings


async def _node_network(
    options: AgentOptions, paths: AgentPaths, *, member: Membership, link: NodeLink, problems: Problems
) -> NodeNetwork:
    node = AddressPreference(options.node_ip, options.node_interface)
    settings = NetworkOptions(
        directory=paths.network,
        mode=options.network,
        node=node,
        probe_key=_probe_key(paths),
        kubelet_port=options.node.kubelet.get("port", 0),
    )
    node_ips = await current_node_ips(node, member.facts, cache=link.cache, name=member.node_name)
    return NodeNetwork(
        settings, member.facts, link.cache, member.node_name, node_ips=node_ips, problems=problems
    )


def _probe_key(paths: AgentPaths) -> str:
    """Return the private key for neighbor probes. It derives from the node's key, so it stays the same."""
    try:
        seed = read_checked_mirror(paths.key)
    except (FileNotFoundError, DamagedFile):
        seed = os.urandom(32)
    return hmac.digest(seed, b"neighbor key agreement", "sha256").hex()


def _kubelet_config(
    options: AgentOptions, facts: ClusterFacts, name: str, node_ips: tuple[str, str]
) -> KubeletConfig:
    node = options.node
    # A server on the same machine has created its directory before the agent can join it.
    runs_server = AgentPaths(options.data_dir).local_server.root.is_dir()
    kube_reserved, system_reserved = reservations(node, runs_server=runs_server)
    config = KubeletConfig(
        node_name=name,
        node_ip=node_ips[0],
        other_ip=node_ips[1],
        data_dir=options.data_dir,
        cluster_dns=(facts.cluster_dns,),
        cluster_domain=facts.cluster_domain,
        cgroup_root=options.cgroup_root,
        run_dir=options.run_dir,
        max_pods=node.max_pods,
        kube_reserved=kube_reserved,
        system_reserved=system_reserved,
        eviction=node.eviction,
        image_gc=node.image_gc,
        manifests=node.manifests,
        **node.kubelet,
    )
    config = replace(config, labels={**config.labels, SNAPSHOT_HOLDER_LABEL: "true"})
    if options.websocket_url:
        config = replace(config, labels={**config.labels, WEBSOCKET_LABEL: "true"})
    if options.runtime:
        config = replace(
            config, labels={**config.labels, EXTERNAL_RUNTIME_LABEL: options.runtime.partition(":")[0]}
        )
    # The fencing guard finds pods by their cgroups, which an external runtime may name differently.
    return (
        replace(config, labels={**config.labels, FENCING_LABEL: fencing_kind()})
        if config.cgroup_root and not options.runtime
        else config
    )


def follow_metering(link: NodeLink, transport: MqttTransport, *, name: str) -> None:
    """Switch the transport to metered mode whenever an annotation on the Node `name` requests it."""

    def node_changed(_old: core_v1.Node | None, node: core_v1.Node | None) -> None:
        if node is not None and node.metadata.name == name:
            transport.set_metered(metered=node.metadata.annotations.get(CONNECTION_ANNOTATION) == "metered")

    link.cache.nodes.subscribe(node_changed)


def _local_api(link: NodeLink, kubelet: Kubelet, *, name: str, options: AgentOptions) -> Loop:
    """Return the loop that serves a small Kubernetes API, so that kubectl works while the node is offline."""
    streams = LocalStreams(
        link, workers=kubelet.workers, kubelet_streams=kubelet.stream_handler, events=kubelet.events
    )
    return partial(
        serve_on_demand,
        name,
        streams.serve,
        credentials=AgentPaths(options.data_dir).local_credentials,
        run_dir=options.run_dir,
    )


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
