"""Check the functions of the agent, and publish its problems as Node conditions and its repairs as events."""

import asyncio
import os
import socket
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from urllib.parse import urlsplit

from edgekube.agent.kubelet.kubelet import Kubelet
from edgekube.agent.link.link import NodeLink
from edgekube.config.kubelet import KubeletConfig
from edgekube.config.options import AgentOptions
from edgekube.config.websocket import FORWARDED_BROKER_URL
from edgekube.host.network.base import NetworkError, ServiceRules
from edgekube.host.runtime.base import (
    ContainerNotFound,
    ContainerRuntime,
    ContainerRuntimeError,
    InvalidContainerSpec,
)
from edgekube.host.service.full_disks import find_full_disks
from edgekube.host.service.health_socket import COMPANIONS, HealthFiles, find_companion_problems
from edgekube.host.service.upgrade_status import find_rollbacks
from edgekube.lib.aio import DaemonThreads
from edgekube.lib.filesystem.checked import StateFile
from edgekube.lib.health_checks import keep_reporting, keep_reporting_from_thread
from edgekube.lib.net.hosts import socket_family
from edgekube.lib.problems import HealthCheck, Problem, Problems
from edgekube.lib.supervisor import current_problems
from edgekube.lib.tasks import gather, time_limit
from edgekube.protocol.failover import probe
from edgekube.protocol.mqtt import MqttTransport

CONNECT_SECONDS = 3.0
WAIT_SECONDS = 10.0
"""The time that a check waits for a component, which may be starting or reconnecting."""
RECHECK_SECONDS = 100.0
"""The time that the checks need to confirm a fault after a start."""
SAVE_SECONDS = 10.0
"""The time without a change after which problems are saved. A stopping agent clears them without a fix."""
POD_PROOF_SECONDS = 60.0
"""The time for which a started pod counts. The gate repeats its checks every few seconds."""
DNS_RETRY_SECONDS = 0.5
CONNTRACK_FULL = "ConnectionTableFull"
CONNTRACK_FULL_RATIO = 0.95
CONNTRACK_RECOVERED_RATIO = 0.85
NOT_CONNECTED = Problem(
    reason="NotConnected",
    message="The agent reaches the MQTT broker's port, but cannot exchange messages with the server.",
)
OFFLINE = Problem(reason="ServerUnreachable", message="The agent has no connection to the server.")
RUNTIME_FAILING = Problem(reason="RuntimeFailing", message="The container runtime does not work.")
DNS_FAILING = Problem(reason="DnsFailing", message="The cluster DNS does not work on this node.")


async def publish(problems: Problems, kubelet: Kubelet, *, data_dir: Path) -> None:
    """Pass the agent's problems and repairs to the kubelet, which reports them, until canceled.

    The delayed problems of the previous run are included at first, so that they do not look resolved.
    """
    file = StateFile(data_dir / "problems", list[Problem])
    saved = file.load() or []
    earlier = saved
    now = asyncio.get_running_loop().time
    deadline = now() + RECHECK_SECONDS
    while True:
        current = problems.current
        earlier = [each for each in earlier if now() < deadline and not problems.has(each.reason)]
        kubelet.set_problems((*current, *earlier))
        for repair in problems.take_repairs():
            kubelet.events.node_event(repair.reason, repair.message, warning=True)
        delayed = earlier + [each for each in current if each.reason in problems.delayed]
        try:
            async with time_limit(SAVE_SECONDS if earlier or delayed != saved else None):
                await problems.changed.until_changed(
                    lambda: (problems.current, problems.has_repairs), (current, False)
                )
        except TimeoutError:
            saved = delayed
            # A disk that is full or hangs must not prevent the reports.
            with suppress(OSError):
                async with time_limit(WAIT_SECONDS):
                    await asyncio.to_thread(file.save, saved)


async def check_machine(options: AgentOptions, config: KubeletConfig, *, problems: Problems) -> None:
    """Report full disks, rollbacks, a broken registries.yaml and failing companions, until canceled."""
    folders = (config.pod_logs_dir, config.root_dir, options.run_dir)
    reports_pressure = "nodefs.available" in config.eviction.hard

    def find() -> Iterator[Problem]:
        yield from find_full_disks(options.data_dir, folders, skip_data=reports_pressure)
        yield from find_rollbacks()
        for service in COMPANIONS:
            yield from find_companion_problems(HealthFiles(service))
        if (file := options.node.private_registry).exists():
            from edgekube.host.runtime.registry.registries_yaml import find_mistakes  # noqa: PLC0415 - rare

            for mistake in find_mistakes(file)[:1]:
                yield Problem(reason="RegistrySettingsInvalid", message=mistake)

    await keep_reporting_from_thread(find, problems)


async def check_pod_workers(kubelet: Kubelet, problems: Problems) -> None:
    """Report a runtime that fails the requests for a pod. It may still respond to pings and lists."""

    def find() -> Iterator[Problem]:
        errors = [each.runtime_error for each in kubelet.workers.values() if each.runtime_error]
        if errors and not problems.has("PodmanNotStarting"):
            yield RUNTIME_FAILING.because(errors[0])

    await keep_reporting(find, problems, grace_seconds=30)


async def find_full_conntrack(rules: ServiceRules) -> list[Problem]:
    """Return a problem if the conntrack table is so full that the kernel will soon drop connections."""
    with suppress(NetworkError):
        flows = await rules.conntrack_usage()
        ratio = CONNTRACK_RECOVERED_RATIO if current_problems().has(CONNTRACK_FULL) else CONNTRACK_FULL_RATIO
        if flows.entries >= flows.limit * ratio > 0:
            message = f"Almost all {flows.limit} entries of the conntrack table are in use."
            return [Problem(reason=CONNTRACK_FULL, message=message, values={"limit": str(2 * flows.limit)})]
    return []


def disk_check(data_dir: Path) -> HealthCheck:
    """Return the check that a write to the agent's data directory reaches the disk."""
    threads = DaemonThreads(limit=1)

    def write() -> str:
        with tempfile.TemporaryFile(dir=data_dir, buffering=0) as file:
            file.write(b"\n")
            os.fsync(file.fileno())
        return ""

    return HealthCheck(
        run=partial(threads.run, "disk", write, timeout_seconds=WAIT_SECONDS),
        problem=Problem(
            reason="DiskNotWritable",
            message="The agent cannot write to its disk.",
            values={"path": str(data_dir)},
        ),
    )


def connection_check(link: NodeLink, transport: MqttTransport, *, brokers: Sequence[str]) -> HealthCheck:
    """Return the check that the server responds to a request of this agent.

    The check passes if none of the URLs in `brokers` is reachable, because a node may be offline.
    """

    async def check() -> str:
        if not link.connected:
            if not any(await gather(*map(_accepts_connections, brokers))):
                return ""
            if transport.last_error:
                transport.reconnect()
        cause = await _request_server_time(link, transport)
        return cause if cause and any(await gather(*map(_accepts_connections, brokers))) else ""

    return HealthCheck(run=check, problem=NOT_CONNECTED)


def online_check(link: NodeLink, transport: MqttTransport) -> HealthCheck:
    """Return the check that the server responds. Unlike `connection_check`, it fails on an offline node."""
    return HealthCheck(run=partial(_request_server_time, link, transport), problem=OFFLINE, needs_server=True)


async def _request_server_time(link: NodeLink, transport: MqttTransport) -> str:
    """Send a request to the server. Return "" if it responds, and otherwise the cause of the failure."""
    try:
        async with time_limit(WAIT_SECONDS):
            await link.wait_connected()
            await link.requests.server_time()
    except TimeoutError:
        return transport.last_error or "the server does not respond"
    return ""


def runtime_check(runtime: ContainerRuntime) -> HealthCheck:
    """Return the check that the container runtime can read its containers and images."""

    async def check() -> str:
        # The lists may come from a cache, but a lookup always reaches the runtime's database.
        with suppress(ContainerNotFound):
            await runtime.containers.inspect("edgekube-health-check")
        await runtime.containers.list()
        await runtime.images.list()
        return ""

    return HealthCheck(run=check, problem=RUNTIME_FAILING)


def handler_check(kubelet: Kubelet, runtime: ContainerRuntime) -> HealthCheck:
    """Return the check that the pods with a RuntimeClass could start again, for example after a power cut."""

    async def check() -> str:
        handlers = {each.runtime_handler for each in kubelet.workers.values() if each.active}
        try:
            for handler in sorted(handlers - {""}):
                await runtime.inspect_handler(handler)
        except ContainerRuntimeError as error:
            # `runtime_check` reports the other errors.
            return str(error) if isinstance(error, InvalidContainerSpec) else ""
        return ""

    problem = Problem(reason="RuntimeHandlerLost", message="Some pods cannot start again after they stop.")
    return HealthCheck(run=check, problem=problem, is_periodic=True)


def pod_check(kubelet: Kubelet) -> HealthCheck:
    """Return the check that this agent can start a new pod."""
    valid_until = 0.0

    async def check() -> str:
        nonlocal valid_until
        now = asyncio.get_running_loop().time
        if now() >= valid_until:
            if cause := await kubelet.run_gate_pod():
                return cause
            valid_until = now() + POD_PROOF_SECONDS
        return ""

    problem = Problem(reason="RuntimeFailing", message="The agent cannot run a new pod.")
    return HealthCheck(run=check, problem=problem, is_gate_only=True)


def ssh_check(kubelet: Kubelet, config: KubeletConfig) -> HealthCheck:
    """Return the check that this agent can serve SSH streams, unless they are turned off."""
    is_needed = bool(config.ssh_ports)

    async def check() -> str:
        nonlocal is_needed
        if is_needed:
            from edgekube.agent.kubelet.gate_ssh import find_ssh_fault  # noqa: PLC0415 - only for a trial

            if cause := await find_ssh_fault(kubelet.stream_handler, config):
                return cause
            # One proof is enough. The code of this process does not change, and each stream is logged.
            is_needed = cause is None
        return ""

    problem = Problem(reason="SshFailing", message="The agent cannot serve an SSH stream.")
    return HealthCheck(run=check, problem=problem, is_gate_only=True)


def dns_check(address: str, domain: str, *, port: int = 53) -> HealthCheck:
    """Return the check that the cluster DNS responds at the address that pods use.

    The query passes through the node's Service rules, so it tests those too. It never leaves the node.
    """
    name = b"".join(bytes([len(label)]) + label for label in domain.strip(".").encode().split(b"."))
    # The header of a query with one question, and the question for the domain's SOA record (RFC 1035).
    query = bytes.fromhex("656b 0000 0001 0000 0000 0000") + name + bytes.fromhex("00 0006 0001")

    async def check() -> str:
        loop = asyncio.get_running_loop()
        deadline = loop.time() + WAIT_SECONDS
        while loop.time() < deadline:
            # Each attempt needs a new source port, because conntrack remembers where the last one was sent.
            with suppress(OSError), socket.socket(socket_family(address), socket.SOCK_DGRAM) as client:
                client.setblocking(False)  # noqa: FBT003 - the argument is positional only
                await loop.sock_connect(client, (address, port))
                await loop.sock_sendall(client, query)
                async with time_limit(CONNECT_SECONDS):
                    await loop.sock_recv(client, 512)
                return ""
            await asyncio.sleep(DNS_RETRY_SECONDS)
        return f"{address} does not respond to queries"

    return HealthCheck(run=check, problem=DNS_FAILING, is_periodic=True)


async def _accepts_connections(url: str) -> bool:
    parts = urlsplit(url)
    try:
        async with time_limit(CONNECT_SECONDS):
            if url == FORWARDED_BROKER_URL:  # The local port also accepts connections on an offline node.
                return bool(await probe((parts.scheme, parts.hostname or "", parts.port or 0)))
            _, writer = await asyncio.open_connection(parts.hostname, parts.port)
    except OSError:
        return False
    writer.close()
    return True
