"""Assemble and run `edgekube agent`, the process that makes a machine a node.

The agent joins the cluster once over HTTPS. After that, it communicates with the control plane only through
an MQTT broker.
"""

import asyncio
import contextlib
import gc
import hmac
import logging
import os
import signal
import time
from dataclasses import replace
from functools import partial
from pathlib import Path
from urllib.parse import urlsplit

from edgekube.api.edge.dns import DNS_LISTEN_PORT
from edgekube.api.edge.offline_policy import FENCING_LABEL
from edgekube.app.agent import authority, autonomy, health, nameservers
from edgekube.app.agent.broker_list import KEEP_ALIVE_SECONDS, BrokerList
from edgekube.app.agent.firewall import build_firewall_keeper
from edgekube.app.agent.kubelet_api.activation import AllowedSources, KubeletPort
from edgekube.app.agent.local_volumes import volume_features
from edgekube.app.agent.network import NetworkOptions, NodeNetwork, current_node_ips
from edgekube.app.agent.removal import RemovalNotice
from edgekube.app.agent.sites import AgentParts
from edgekube.board.checks.system import SERVER_TIME_MARKER
from edgekube.board.clock import LinuxClock
from edgekube.board.linux import LinuxBoard
from edgekube.board.system_files import SystemFiles
from edgekube.config.membership import ClusterFacts, Membership
from edgekube.config.node_options import reservations
from edgekube.config.options import API_PORT, AgentOptions
from edgekube.config.paths import AgentPaths, create_private_directories
from edgekube.joining.node.credential_repair import CredentialRepair, repair_credentials, report_repairs
from edgekube.joining.node.enroll_process import (
    ServerSearch,
    ensure_member,
    leave_if_copied,
    stop_when_refused,
    warn_of_ignored_options,
)
from edgekube.lib.aio import keep_running
from edgekube.lib.filesystem.checked import DamagedFile
from edgekube.lib.filesystem.checked_mirror import read_checked_mirror
from edgekube.lib.net.hosts import url_host
from edgekube.lib.problems import Problems
from edgekube.lib.process import open_files, single_heap
from edgekube.lib.tasks import TaskGroup
from edgekube.network.neighbors.announce import AddressAnnouncer
from edgekube.network.neighbors.packet_socket import dual_stack_socket
from edgekube.network.nftables.policy_rules import NftablesPolicyRules
from edgekube.network.nftables.ruleset_events import RulesetMonitor
from edgekube.network.nftables.service_layout import ClusterCidrs
from edgekube.network.nftables.service_rules import NftablesServiceRules
from edgekube.node.common.config import KubeletConfig
from edgekube.node.devices.board_devices import BoardDevices
from edgekube.node.kubelet import Kubelet, KubeletHooks
from edgekube.node.link.link import NodeLink
from edgekube.node.offline.autonomy import Autonomy
from edgekube.node.offline.fencing import FenceDependencies
from edgekube.node.offline.guard_process import fencing_kind, start_guard
from edgekube.node.shutdown import MARKER, is_machine_shutting_down
from edgekube.node.static_pods.system_pods import DNS
from edgekube.node.status.address import AddressPreference
from edgekube.node.status.hardware import HardwareMonitor
from edgekube.node.status.node_status import MAX_RUNTIME_OUTAGE_SECONDS
from edgekube.node.time_sync import TimeSync
from edgekube.provision import upgrade_status
from edgekube.provision.health_socket import HealthFiles, HealthPublisher
from edgekube.provision.service_notify import ServiceNotifier
from edgekube.proxy.dns.server import DnsServer
from edgekube.proxy.policies.enforcer import NetworkPolicyEnforcer
from edgekube.proxy.relays.localhost_ports import LocalhostNodePorts
from edgekube.proxy.routing.network_problems import NetworkProblemDetector
from edgekube.proxy.services import proxy_health
from edgekube.proxy.services.address_announcer import ServiceAddressAnnouncer
from edgekube.proxy.services.proxy import ServiceProxy
from edgekube.proxy.services.reserved_ports import PortGuard
from edgekube.proxy.services.usage import ServiceUsage
from edgekube.runtime.base import ClusterServers, ContainerRuntime, RuntimeUnavailable
from edgekube.runtime.podman.runtime import PodmanRuntime, open_runtime
from edgekube.runtime.podman.service import PodmanService, ServicePaths
from edgekube.runtime.registry.lan import Lan
from edgekube.security import node_certificates
from edgekube.transport.base import Message
from edgekube.transport.mqtt import MqttTransport, open_transport
from edgekube.transport.options import TransportOptions
from edgekube.transport.topics import Topics

log = logging.getLogger(__name__)


FINAL_REPORT_POLLS = 50
"""The number of 0.1-second polls for which a shutdown waits until the hub confirms the final reports."""


def run(options: AgentOptions) -> int:
    """Join the cluster if necessary, run the agent until SIGTERM or SIGINT, and return the exit code."""
    problems = Problems()
    publisher = HealthPublisher(HealthFiles("agent", options.data_dir), problems)
    with publisher.publishing():
        return _run(options, problems, publisher)


def _run(options: AgentOptions, problems: Problems, publisher: HealthPublisher) -> int:
    paths = AgentPaths(options.data_dir)
    # A pod's files must be readable by any user in its containers. The private parent directory protects them
    # from other users of the machine.
    os.umask(0o022)
    create_private_directories(options.data_dir, options.run_dir)
    notifier = ServiceNotifier.from_environment()
    # Start even if preflight checks fail, so that the node can report the problems and run what it can.
    for failure in LinuxBoard(server=False).preflight_failures():
        log.warning("%s", failure.describe())
    report_repairs(repair_credentials(paths), problems)
    upgrade_status.report_rollback(problems)
    with notifier.waiting("waiting to join a cluster"):
        member = ensure_member(options, paths)
    logging.getLogger("mqtt").addFilter(RemovalNotice(paths.membership))
    _set_oom_score_adj(options.node.oom_score_adj)
    open_files.raise_limit()
    single_heap.share_between_threads()
    # Exclude the imported modules from garbage collection. Netlink messages trigger full collections, and
    # scanning the modules each time would stall the event loop.
    gc.collect()
    gc.freeze()
    asyncio.run(publisher.monitor(_run_until_signal(options, paths, member, notifier, problems)))
    leave_if_copied(options, paths)
    return 0


def _set_oom_score_adj(score: int) -> None:
    """Set oom_score_adj so that the kernel kills pods before the agent (see proc(5))."""
    try:
        Path("/proc/self/oom_score_adj").write_text(str(score))
    except OSError as error:
        log.info("oom_score_adj %d: %s", score, error.strerror)


async def _run_until_signal(
    options: AgentOptions,
    paths: AgentPaths,
    member: Membership,
    notifier: ServiceNotifier,
    problems: Problems,
) -> None:
    loop = asyncio.get_running_loop()
    stop_requested = asyncio.Event()
    started = asyncio.Event()
    agent = asyncio.create_task(
        serve(options, paths, member, stop_requested, started=started, problems=problems)
    )

    def stop() -> None:
        if stop_requested.is_set():
            agent.cancel()  # A second SIGTERM stops immediately.
        stop_requested.set()
        notifier.stopping(options.node.shutdown_grace or options.node.shutdown_timeout)

    loop.add_signal_handler(signal.SIGTERM, stop)
    loop.add_signal_handler(signal.SIGINT, agent.cancel)
    with contextlib.suppress(asyncio.CancelledError):
        await notifier.watch(agent, started.is_set)


async def serve(
    options: AgentOptions,
    paths: AgentPaths,
    member: Membership,
    stop_requested: asyncio.Event,
    *,
    started: asyncio.Event,
    problems: Problems,
) -> None:
    """Create all components of the agent, and run them until it is stopped or canceled.

    Args:
        options: The agent's options.
        paths: The paths of the agent's files.
        member: The node's name and the cluster settings.
        stop_requested: An event that starts a graceful shutdown when it is set.
        started: An event that is set when the kubelet starts.
        problems: Collects the agent's lasting problems and its repairs.
    """
    facts = member.facts
    name = member.node_name
    transport = open_transport(_transport_options(options, facts, name, paths))
    link = NodeLink(transport, facts.cluster, name, paths.desired_state, problems=problems)
    brokers = BrokerList(_brokers(options, facts), link.cache.endpoint_slices, transport=transport)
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
    runtime, images = _runtime(
        options,
        paths,
        podman=service,
        lan=network.lan(paths),
        servers=_cluster_servers(member, paths, transport=transport),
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
    guard = PortGuard(name, servers=_servers(options, facts), reporter=link.reporter)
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
    )
    config = network.announce(_kubelet_config(options, facts, name, network.node_ips))
    board_devices = BoardDevices(SystemFiles(Path("/")))
    renewal = node_certificates.RenewalStatus()
    time_sync = TimeSync(LinuxClock(), link, file=paths.clock, marker=Path(SERVER_TIME_MARKER))
    kubelet, offline = _compose_kubelet(
        config,
        link,
        runtime=runtime,
        board=LinuxBoard(disk=options.data_dir, images=images),
        board_devices=board_devices,
        proxy=proxy,
        network=network,
        renewal=renewal,
        time_sync=time_sync,
        paths=paths,
        servers=_cluster_servers(member, paths, transport=transport),
        problems=problems,
    )
    dns = DnsServer(
        link.cache,
        addresses=(facts.cluster_dns,),
        domain=facts.cluster_domain,
        upstreams=nameservers.read((facts.cluster_dns,), settings=config.resolv_conf),
        port=DNS_LISTEN_PORT,
        usage=usage,
    )
    announcer = AddressAnnouncer(dual_stack_socket())
    firewall = build_firewall_keeper(facts, link.cache, network=network, guard=guard, problems=problems)
    agent_task = asyncio.current_task()
    assert agent_task is not None

    def rules_changed() -> None:
        for part in (proxy, policies, network, firewall):
            part.rules_changed()

    async with RulesetMonitor(rules_changed), TaskGroup() as group:
        group.create_task(
            _shut_down_on_request(options, stop_requested, kubelet, link, agent_task), name="farewell"
        )
        group.create_task(time_sync.run(), name="time")
        if not options.runtime:
            group.create_task(service.run(), name="podman")
        if isinstance(runtime, PodmanRuntime):
            group.create_task(keep_running(runtime.maintain, "image-store"), name="image-store")
        group.create_task(
            _keep_credentials(
                options, member, transport=transport, brokers=brokers, agent=agent_task, problems=problems
            ),
            name="credentials",
        )
        group.create_task(warn_of_ignored_options(options, member), name="ignored-options")
        group.create_task(stop_when_refused(link.refused, paths, agent=agent_task), name="duplicate")
        group.create_task(
            autonomy.connect(
                link, kubelet, autonomy=offline, name=name, transport=transport, options=options
            )(),
            name="autonomy",
        )
        group.create_task(link.run(kubelet.stream_handler), name="link")
        group.create_task(node_certificates.keep_renewed(link, paths, status=renewal), name="certificate")
        group.create_task(authority.follow(link, paths, workers=kubelet.workers), name="authority")
        group.create_task(_run_kubelet(options, kubelet, podman=service, started=started), name="kubelet")
        group.create_task(_watch_hardware(options, kubelet, board_devices), name="hardware")
        group.create_task(
            keep_running(partial(network.follow_address, kubelet, transport), "address"), name="address"
        )
        problems.mark_started(
            name,
            health.disk_check(options.data_dir),
            health.runtime_check(runtime),
            health.connection_check(link, transport, brokers=_brokers(options, facts)),
            health.online_check(link, transport),
            health.dns_check(facts.cluster_dns, facts.cluster_domain),
        )
        group.create_task(health.publish(problems, kubelet), name="problems")
        await network.wait_until_open()
        group.create_task(
            network.follow_nodes(kubelet, AgentParts(link=link, transport=transport, proxy=proxy)),
            name="routes",
        )
        group.create_task(proxy.run(), name="proxy")
        group.create_task(
            keep_running(NetworkProblemDetector(link.reporter, name, rules).run, "diagnosis"),
            name="diagnosis",
        )
        group.create_task(keep_running(firewall.run, "firewall"), name="firewall")
        group.create_task(policies.run(), name="policies")
        group.create_task(kubelet.system_pods.run(DNS, dns.run), name="dns")
        group.create_task(LocalhostNodePorts(link.cache).run(), name="localhost-ports")
        if config.port:
            sources = AllowedSources(
                (facts.cluster_cidr, facts.cluster_cidr6, *config.allowed_cidrs), link.cache.nodes
            )
            port = KubeletPort(config, kubelet.stream_handler, sources=sources, problems=problems)
            group.create_task(keep_running(port.run, "kubelet-api"), name="kubelet-api")
        group.create_task(
            nameservers.follow((facts.cluster_dns,), dns.set_upstreams, settings=config.resolv_conf),
            name="nameservers",
        )
        group.create_task(keep_running(announcer.run, "announcer"), name="announcer")
        group.create_task(ServiceAddressAnnouncer(link.cache, announcer, name).run(), name="announced")


async def _run_kubelet(
    options: AgentOptions, kubelet: Kubelet, *, podman: PodmanService, started: asyncio.Event
) -> None:
    """Give podman time to start, and then run the kubelet even if podman is down.

    The wait keeps the node Ready during a restart of the agent. Without podman, the kubelet reports that the
    node is not ready.
    """
    if not options.runtime:
        with contextlib.suppress(RuntimeUnavailable):
            await podman.ready(timeout_seconds=MAX_RUNTIME_OUTAGE_SECONDS)
    started.set()
    async with TaskGroup() as group:
        group.create_task(kubelet.run(), name="kubelet")
        group.create_task(kubelet.image_commands.serve(options.data_dir), name="image-commands")


def _compose_kubelet(  # noqa: PLR0913 - each argument is a separate dependency
    config: KubeletConfig,
    link: NodeLink,
    *,
    runtime: ContainerRuntime,
    board: LinuxBoard,
    board_devices: BoardDevices,
    proxy: ServiceProxy,
    network: NodeNetwork,
    renewal: node_certificates.RenewalStatus,
    time_sync: TimeSync,
    paths: AgentPaths,
    servers: ClusterServers,
    problems: Problems,
) -> tuple[Kubelet, Autonomy]:
    """Return the kubelet, and the part of the agent that keeps it working while the node is offline."""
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
        is_in_sync=lambda: link.in_sync,
        volume_features=partial(volume_features, cache=link.cache, paths=paths, servers=servers),
        problems=problems,
    )
    kubelet = Kubelet(
        cache=link.cache,
        reporter=link.reporter,
        runtime=runtime,
        network=proxy.open_network,
        board=board,
        config=config,
        hooks=hooks,
    )
    return kubelet, offline


def _runtime(
    options: AgentOptions,
    paths: AgentPaths,
    *,
    podman: PodmanService,
    lan: Lan,
    servers: ClusterServers,
    problems: Problems,
) -> tuple[ContainerRuntime, Path]:
    """Return the container runtime, and a directory on the disk that stores container images."""
    url = options.runtime or podman.url
    if url.startswith("docker:"):
        from edgekube.runtime import docker  # noqa: PLC0415 - few boards need it

        return docker.open_runtime(url, state=paths.root / "docker"), docker.data_root(url)
    node = options.node
    runtime = open_runtime(
        url,
        registries=node.private_registry,
        lan=lan,
        servers=servers,
        localhost_fallback=node.localhost_registry_fallback,
        problems=problems,
        is_idle=podman.is_idle,
    )
    return runtime, paths.podman


async def _keep_credentials(
    options: AgentOptions,
    member: Membership,
    *,
    transport: MqttTransport,
    brokers: BrokerList,
    agent: "asyncio.Task[None]",
    problems: Problems,
) -> None:
    """Find the server again when it has moved, and repair damaged credentials, until canceled."""

    def found(current: Membership) -> None:
        brokers.set_joined(_brokers(options, current.facts))
        if current.node_name != member.node_name:
            log.warning("this node's new key was approved as node %s, restarting", current.node_name)
            agent.cancel()

    search = ServerSearch(options, member, transport=transport, found=found)
    repair = CredentialRepair(
        AgentPaths(options.data_dir), member.node_name, request=search.refresh, problems=problems
    )
    async with TaskGroup() as group:
        group.create_task(search.run(), name="server-search")
        group.create_task(repair.run(), name="credential-repair")


async def _watch_hardware(options: AgentOptions, kubelet: Kubelet, board_devices: BoardDevices) -> None:
    """Run the monitor that reports the board's health and devices to the kubelet.

    Its first check happens before the kubelet starts to manage pods.
    """
    monitor = HardwareMonitor(
        SystemFiles(Path("/")),
        options.data_dir.resolve(),
        board_devices=board_devices,
        devices=kubelet.devices,
        report=kubelet.set_hardware,
    )
    await keep_running(monitor.run, "hardware")


async def _shut_down_on_request(
    options: AgentOptions,
    stop_requested: asyncio.Event,
    kubelet: Kubelet,
    link: NodeLink,
    agent: "asyncio.Task[None]",
) -> None:
    """Wait for a stop request and then stop the agent.

    If the machine is shutting down, stop the pods first.
    """
    (options.run_dir / MARKER).unlink(missing_ok=True)  # Left over from an earlier shutdown.
    await stop_requested.wait()
    grace = options.node.shutdown_grace
    critical = options.node.shutdown_grace_critical
    if await is_machine_shutting_down(options.run_dir):
        if grace > 0:
            await kubelet.shut_down(grace=grace, critical=critical)
        else:
            await kubelet.suspend(grace=options.node.shutdown_timeout)
        for _ in range(FINAL_REPORT_POLLS):
            if not link.unconfirmed:
                break
            await asyncio.sleep(0.1)
    agent.cancel()


def _brokers(options: AgentOptions, facts: ClusterFacts) -> tuple[str, ...]:
    """Return the URLs of the MQTT brokers that the agent can connect to.

    The last URL uses the host from `--server`, in case the server's address has changed since the node
    joined.
    """
    host = urlsplit(options.server).hostname
    port = urlsplit(facts.brokers[0]).port
    configured = (f"mqtts://{url_host(host)}:{port}",) if host and port else ()
    return tuple(dict.fromkeys((*facts.brokers, *configured)))


def _cluster_servers(member: Membership, paths: AgentPaths, *, transport: MqttTransport) -> ClusterServers:
    return ClusterServers(
        urls=partial(_api_servers, member, transport),
        authority=paths.api_authority,
        certificate=paths.api_certificate,
        key=paths.key,
    )


def _api_servers(member: Membership, transport: MqttTransport) -> tuple[str, ...]:
    """Return the URLs of the API servers, starting with the server whose broker the node is using."""
    joined = urlsplit(member.server)
    hosts = (transport.connected_host, joined.hostname, *sorted(transport.hosts()))
    return tuple(
        dict.fromkeys(f"https://{url_host(host)}:{joined.port or API_PORT}" for host in hosts if host)
    )


def _servers(options: AgentOptions, facts: ClusterFacts) -> set[tuple[str, int]]:
    """Return the host and port of each MQTT broker and of the API server given by `--server`."""
    urls = [urlsplit(url) for url in (*_brokers(options, facts), options.server)]
    return {(url.hostname, url.port) for url in urls if url.hostname and url.port}


def _transport_options(
    options: AgentOptions, facts: ClusterFacts, name: str, paths: AgentPaths
) -> TransportOptions:
    settings = TransportOptions(
        brokers=_brokers(options, facts),
        client_id=f"{facts.cluster}-{name}",
        ca_certificate=paths.broker_authority,
        certificate=paths.broker_certificate,
        key=paths.key,
        will=Message(Topics(facts.cluster).node_will(name), b""),
        check_dates=False,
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
    node_ips = await current_node_ips(node, member.facts)
    return NodeNetwork(
        settings, member.facts, link.cache, member.node_name, node_ips=node_ips, problems=problems
    )


def _probe_key(paths: AgentPaths) -> str:
    """Return the key for reachability probes. It derives from the node's key, so it stays the same."""
    try:
        seed = read_checked_mirror(paths.key)
    except (FileNotFoundError, DamagedFile):
        seed = os.urandom(32)
    return hmac.digest(seed, b"neighbor probes", "sha256")[:16].hex()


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
        service_cidr=facts.service_cidr,
        run_dir=options.run_dir,
        max_pods=node.max_pods,
        kube_reserved=kube_reserved,
        system_reserved=system_reserved,
        eviction=node.eviction,
        image_gc=node.image_gc,
        manifests=node.manifests,
        **node.kubelet,
    )
    # The fencing guard finds pods by their cgroups, which an external runtime may name differently.
    return (
        replace(config, labels={**config.labels, FENCING_LABEL: fencing_kind()})
        if config.cgroup_root and not options.runtime
        else config
    )
