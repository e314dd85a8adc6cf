"""Builds and reports the node's status: capacity, addresses, conditions and images.

This is the equivalent of the kubelet's nodestatus package.
"""

import asyncio
import logging
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass

import msgspec

from edgekube.agent.kubelet.common.event_recorder import EventRecorder
from edgekube.agent.kubelet.common.gate_names import GATE_IMAGE
from edgekube.agent.kubelet.devices.manager import DeviceManager
from edgekube.agent.kubelet.plugins.manager import PluginManager
from edgekube.agent.kubelet.status import events as node_events
from edgekube.agent.kubelet.status.allocatable import NodeResources
from edgekube.agent.kubelet.status.budget import BudgetMeter
from edgekube.agent.kubelet.status.hardware import HardwareStatus
from edgekube.agent.kubelet.status.network_state import NetworkState
from edgekube.agent.kubelet.status.preflight_conditions import check_verdicts
from edgekube.agent.kubelet.volumes.manager import VolumeManager
from edgekube.agent.state.reporter import Reporter
from edgekube.api.edge import node_ssh
from edgekube.api.edge.board_annotations import (
    ROUTERS_ANNOTATION,
    SUBNETS_ANNOTATION,
    VERSION_ANNOTATION,
)
from edgekube.api.edge.node_conditions import AGENT_PROBLEM_PREFIX, condition_message
from edgekube.api.helpers.external_cloud import UNINITIALIZED_TAINT
from edgekube.api.helpers.node_features import DECLARED_FEATURES
from edgekube.api.helpers.node_labels import HOSTNAME
from edgekube.api.resource import Key
from edgekube.api.types import core_v1, meta_v1
from edgekube.client.control.object_cache import ObjectCache
from edgekube.config.eviction_settings import DISK, MEMORY, PIDS
from edgekube.config.kubelet import KubeletConfig
from edgekube.host.board.base import Board, BoardFacts
from edgekube.host.runtime.base import ContainerRuntime, ContainerRuntimeError, ImageInfo, RuntimeInfo
from edgekube.lib.aio import wait_for_event
from edgekube.lib.clock import Clock, format_time
from edgekube.lib.filesystem.checked import StateFile
from edgekube.lib.problems import Problem, merged
from edgekube.lib.tasks import time_limit
from edgekube.protocol.wire import MAX_MESSAGE_LENGTH

log = logging.getLogger(__name__)

STORAGE_PATH = "edgekube.io/storage-path"
"""The annotation that contains the directory in which this node stores local volumes."""
POLL_SECONDS = 20.0
REPEAT_SECONDS = 6 * 3600.0
"""The interval for reporting an unchanged Node. Each report costs a kilobyte and a write on the server."""
MAX_RUNTIME_OUTAGE_SECONDS = 30.0
"""The time for which the runtime may be unreachable before the node is NotReady.

This is the kubelet's maxWaitForContainerRuntime.
"""
NETWORK_WAIT_SECONDS = 5.0
"""A starting agent waits this long for its pod network before it reports the node as NotReady."""
MAX_IMAGES = 50
MAX_NAMES = 5
PRESSURES: Mapping[str, tuple[tuple[str, str], tuple[str, str]]] = {
    MEMORY: (
        ("KubeletHasInsufficientMemory", "kubelet has insufficient memory available"),
        ("KubeletHasSufficientMemory", "kubelet has sufficient memory available"),
    ),
    DISK: (
        ("KubeletHasDiskPressure", "kubelet has disk pressure"),
        ("KubeletHasNoDiskPressure", "kubelet has no disk pressure"),
    ),
    PIDS: (
        ("KubeletHasInsufficientPID", "kubelet has insufficient PID available"),
        ("KubeletHasSufficientPID", "kubelet has sufficient PID available"),
    ),
}
"""For each pressure condition, the reason and message when it is true, and those when it is false."""

Verdict = tuple[bool, str, str]


def pressures(active: frozenset[str]) -> dict[str, Verdict]:
    """Return the (status, reason, message) of each node pressure condition, such as DiskPressure.

    `active` holds the pressure conditions that are currently true.
    """
    return {
        kind: (True, *texts[0]) if kind in active else (False, *texts[1]) for kind, texts in PRESSURES.items()
    }


def readiness(runtime: RuntimeInfo | None, *, network: bool, other_problem: str = "") -> Verdict:
    """Return the Ready condition, with the same messages as the kubelet.

    Args:
        runtime: Information about the container runtime, or None if it is down.
        network: Whether the pod network is set up.
        other_problem: Another reason why the node is not ready, or "" if there is none.
    """
    candidates = [
        "container runtime is down" if runtime is None else "",
        "" if network else "container runtime network not ready: the node has no pod network yet",
        other_problem,
    ]
    problems = [text for text in candidates if text]
    if not problems:
        return True, "KubeletReady", "kubelet is posting ready status"
    return False, "KubeletNotReady", problems[0] if len(problems) == 1 else f"[{', '.join(problems)}]"


def connectivity(problem: str) -> Verdict:
    """Return the NetworkUnavailable condition, which is true if `problem` is not empty."""
    if problem:
        return True, "NoRouteCreated", problem
    return False, "RouteCreated", "routes to the other nodes are configured"


def problem_verdicts(problems: Sequence[Problem]) -> dict[str, Verdict]:
    """Return one true condition for each reason among the agent's problems."""
    return {
        AGENT_PROBLEM_PREFIX + each.reason: (True, each.reason, condition_message(each, MAX_MESSAGE_LENGTH))
        for each in merged(problems)
    }


def conditions(
    verdicts: Mapping[str, Verdict], previous: Sequence[core_v1.NodeCondition], now: float
) -> tuple[core_v1.NodeCondition, ...]:
    """Build the node's conditions, keeping the transition times of unchanged ones.

    The message of a condition that reports a fault ends with a pointer to its troubleshooting section.

    Args:
        verdicts: The (status, reason, message) of each condition, by condition type.
        previous: The conditions that were last reported.
        now: The current time, in seconds since the epoch.
    """
    old = {condition.type: condition for condition in previous}
    found = []
    for kind, (value, reason, message) in verdicts.items():
        status = "True" if value else "False"
        old_condition = old.get(kind)
        same = old_condition is not None and old_condition.status == status
        since = old_condition.last_transition_time if old_condition is not None and same else format_time(now)
        found.append(
            core_v1.NodeCondition(
                type=kind,
                status=status,
                reason=reason,
                message=message,
                last_heartbeat_time=format_time(now),
                last_transition_time=since,
            )
        )
    return tuple(found)


def images_of(images: Sequence[ImageInfo]) -> tuple[core_v1.ContainerImage, ...]:
    """Return the 50 largest images, for the node's status.images."""
    listed = (image for image in images if GATE_IMAGE not in image.names)
    largest = sorted(listed, key=lambda image: (-image.size, image.id))[:MAX_IMAGES]
    return tuple(
        core_v1.ContainerImage(names=(*image.digests, *image.names)[:MAX_NAMES], size_bytes=image.size)
        for image in largest
    )


def node_labels(facts: BoardFacts, config: KubeletConfig) -> dict[str, str]:
    """Return the board's labels, the well-known Kubernetes labels, and the configured labels."""
    return {
        **facts.labels,
        HOSTNAME: config.node_name,
        "kubernetes.io/arch": facts.architecture,
        "kubernetes.io/os": facts.operating_system or "linux",
        **({node_ssh.PORT_LABEL: str(config.ssh_ports[0])} if config.ssh_ports else {}),
        **config.labels,
    }


def node_info(
    facts: BoardFacts, runtime: RuntimeInfo | None, config: KubeletConfig
) -> core_v1.NodeSystemInfo:
    """Return the node's status.nodeInfo.

    Args:
        runtime: Information about the container runtime, or None if it is down.
    """
    return core_v1.NodeSystemInfo(
        architecture=facts.architecture,
        boot_id=facts.boot_id,
        container_runtime_version=f"{runtime.name}://{runtime.version}" if runtime else "",
        kernel_version=facts.kernel_version,
        kube_proxy_version="",
        kubelet_version=config.kubelet_version,
        machine_id=facts.machine_id,
        operating_system=facts.operating_system or "linux",
        os_image=facts.os_image,
        system_uuid=facts.system_uuid,
    )


class NodeConditions:
    """Collects the node's conditions.

    `pressure()` returns the pressure conditions that are true now. `containers_problem()` returns why the
    containers cannot be listed, or "" if they can.
    """

    def __init__(
        self,
        *,
        board: Board,
        network: NetworkState,
        budget: BudgetMeter,
        hardware: Callable[[], HardwareStatus],
        pressure: Callable[[], frozenset[str]],
        containers_problem: Callable[[], str],
    ) -> None:
        self._containers_problem = containers_problem
        self._problems: dict[str, Verdict] = {}
        self._board = board
        self._network = network
        self._budget = budget
        self._hardware = hardware
        self._pressure = pressure
        self._not_ready_message = ""

    def set_problems(self, problems: Sequence[Problem]) -> None:
        """Replace the conditions that report the agent's problems."""
        self._problems = problem_verdicts(problems)

    def set_not_ready(self, message: str) -> None:
        """Make the Ready condition false from now on, with the given message."""
        self._not_ready_message = message

    @property
    def is_waiting_for_network(self) -> bool:
        """Whether the node is waiting for its pod network to be set up before it can become Ready."""
        return self._network.pod_network is None and not self._not_ready_message

    def verdicts(self, runtime: RuntimeInfo | None) -> dict[str, Verdict]:
        """Return each node condition's status, reason and message.

        `runtime` is None if the container runtime is down.
        """
        has_network = self._network.pod_network is not None
        other_problem = self._not_ready_message or (self._containers_problem() if runtime else "")
        return pressures(self._pressure()) | {
            **check_verdicts(self._board.condition_failures()),
            **self._hardware().conditions,
            **self._budget.status.conditions,
            **self._problems,
            "Ready": readiness(runtime, network=has_network, other_problem=other_problem),
            "NetworkUnavailable": connectivity(self._network.problem),
        }


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeBuilder:
    """Builds the Node object that the kubelet reports."""

    config: KubeletConfig
    facts: BoardFacts
    network: NetworkState
    resources: NodeResources
    devices: DeviceManager
    plugins: PluginManager
    volumes: VolumeManager
    hardware: Callable[[], HardwareStatus]

    @property
    def boot_id(self) -> str:
        """The ID of the current boot."""
        return self.facts.boot_id

    def own_labels(self) -> dict[str, str]:
        """Return the Node labels that come from the hardware and the agent's configuration."""
        return {**self.hardware().labels, **node_labels(self.facts, self.config)}

    def build(
        self,
        runtime: RuntimeInfo | None,
        *,
        images: tuple[core_v1.ContainerImage, ...],
        node_conditions: tuple[core_v1.NodeCondition, ...],
        annotations: Mapping[str, str],
    ) -> core_v1.Node:
        """Return the current Node object.

        Args:
            runtime: Information about the container runtime, or None if it is down.
            images: The value for status.images.
            node_conditions: The value for status.conditions.
            annotations: The annotations that other parts of the agent have set.
        """
        config = self.config
        capacity = self.resources.measure_capacity()
        addresses = [core_v1.NodeAddress(type="InternalIP", address=self.network.node_ip)]
        if self.network.other_ip:
            addresses.append(core_v1.NodeAddress(type="InternalIP", address=self.network.other_ip))
        addresses.append(core_v1.NodeAddress(type="Hostname", address=config.node_name))
        # The empty name stands for the default runtime.
        handlers = ("", *runtime.handlers) if runtime else ()
        status = core_v1.NodeStatus(
            addresses=tuple(addresses),
            capacity=capacity | self.devices.capacity(),
            allocatable=self.resources.allocatable() | self.devices.allocatable(),
            daemon_endpoints=core_v1.NodeDaemonEndpoints(
                kubelet_endpoint=core_v1.DaemonEndpoint(port=config.port)
            ),
            conditions=node_conditions,
            node_info=node_info(self.facts, runtime, config),
            images=images,
            declared_features=DECLARED_FEATURES,
            features=core_v1.NodeFeatures(supplemental_groups_policy=True),
            runtime_handlers=tuple(core_v1.NodeRuntimeHandler(name=name) for name in handlers),
            volumes_in_use=self.volumes.in_use(),
        )
        subnets = self.network.subnets
        meta = meta_v1.ObjectMeta(
            name=config.node_name,
            labels=self.plugins.labels() | self.own_labels(),
            annotations={
                STORAGE_PATH: str(config.data_dir / "storage"),
                **config.annotations,
                VERSION_ANNOTATION: config.edgekube_version,
                **self.plugins.annotations(),
                **self.hardware().annotations,
                **({} if subnets is None else {SUBNETS_ANNOTATION: ",".join(subnets)}),
                **({} if subnets is None else {ROUTERS_ANNOTATION: ",".join(self.network.routers)}),
                **annotations,
            },
        )
        taints = tuple(
            core_v1.Taint(key=key, value=value, effect=effect) for key, value, effect in config.taints
        )
        if config.cloud_provider:
            taints = (UNINITIALIZED_TAINT, *taints)
        return core_v1.Node(metadata=meta, spec=core_v1.NodeSpec(taints=taints), status=status)


class NodeStatusLoop:
    """Reports the Node object whenever it changes, and at least every REPEAT_SECONDS.

    The loop checks for changes every POLL_SECONDS, and immediately when another part of the kubelet sets the
    asyncio event `changed`.
    """

    def __init__(
        self,
        *,
        config: KubeletConfig,
        builder: NodeBuilder,
        node_conditions: NodeConditions,
        runtime: ContainerRuntime,
        nodes: ObjectCache[core_v1.Node],
        reporter: Reporter,
        events: EventRecorder,
        changed: asyncio.Event,
        clock: Clock,
    ) -> None:
        self._config = config
        self._builder = builder
        self._node_conditions = node_conditions
        self._runtime = runtime
        self._nodes = nodes
        self._reporter = reporter
        self._events = events
        self._changed = changed
        self._clock = clock
        self._runtime_info: RuntimeInfo | None = None
        self._runtime_at = -float("inf")
        self._images: tuple[core_v1.ContainerImage, ...] = ()
        self._images_at = -float("inf")
        self._reported: core_v1.Node | None = None
        self._reported_at = -float("inf")
        self._annotations: dict[str, str] = {}

    def annotate(self, name: str, value: str) -> None:
        """Set an annotation, and report the Node immediately if its value has changed."""
        if self._annotations.get(name) != value:
            self._annotations[name] = value
            self._changed.set()

    def labels(self) -> Mapping[str, str]:
        """Return the node's labels, combining locally derived labels with those on the Node object.

        The labels on the Node object take precedence, because the scheduler used them to place pods on this
        node.
        """
        node = self._cached_node()
        return {**self._builder.own_labels(), **(node.metadata.labels if node else {})}

    def taints(self) -> tuple[core_v1.Taint, ...]:
        """Return the taints of the cached Node object."""
        node = self._cached_node()
        return node.spec.taints if node else ()

    def _cached_node(self) -> core_v1.Node | None:
        return self._nodes.get(Key("", self._config.node_name))

    async def run(self) -> None:
        """Report the node's status until canceled."""
        await self._wait_for_network()
        while True:
            await self._report_if_needed()
            if await wait_for_event(self._changed, POLL_SECONDS):
                # The change may concern images, so list them again.
                self._images_at = -float("inf")
                self._changed.clear()

    async def _wait_for_network(self) -> None:
        """Wait briefly for the pod network, so that an agent restart does not make running pods unready."""
        with suppress(TimeoutError):
            async with time_limit(NETWORK_WAIT_SECONDS):
                while self._node_conditions.is_waiting_for_network:
                    await self._changed.wait()
                    self._changed.clear()

    async def _report_if_needed(self) -> None:
        now = asyncio.get_running_loop().time()
        await self._query_runtime(now)
        verdicts = self._node_conditions.verdicts(self._runtime_info)
        node = self._builder.build(
            self._runtime_info,
            annotations=self._annotations,
            images=self._images,
            node_conditions=conditions(verdicts, self._previous_conditions(), self._clock()),
        )
        if _is_unchanged(self._reported, node) and now - self._reported_at < REPEAT_SECONDS:
            return
        is_first = self._reported is None
        self._record_events(node)
        self._reported = node
        self._reported_at = now
        self._reporter.node_status(node)
        if is_first:
            await self._record_reboot()

    def _record_events(self, node: core_v1.Node) -> None:
        """Record events for the agent's startup and for changed conditions."""
        name = node.metadata.name
        for reason, message in (
            *(() if self._reported else (node_events.STARTING,)),
            *node_events.condition_events(name, self._previous_conditions(), node.status.conditions),
        ):
            self._events.node_event(reason, message, warning=False)

    async def _record_reboot(self) -> None:
        """Save the boot ID, and record an event if it has changed.

        The event requires that the ID is saved, because otherwise each restart of the agent would repeat it.
        """
        # The ID is stored in a file because the cached Node has no status.
        file = StateFile(self._config.data_dir / "boot_id", str)
        boot_id = self._builder.boot_id
        previous = file.load()
        try:
            await asyncio.to_thread(file.save, boot_id)
        except OSError as error:
            log.warning("cannot save the boot ID: %s", error)
            return
        if previous and previous != boot_id:
            message = f"Node {self._config.node_name} has been rebooted, boot id: {boot_id}"
            self._events.node_event(node_events.REBOOTED, message, warning=True)

    async def _query_runtime(self, now: float) -> None:
        try:
            self._runtime_info = await self._runtime.info()
            self._runtime_at = now
            if now - self._images_at >= self._config.status_period:
                self._images = images_of(await self._runtime.images.list())
                self._images_at = now
        except ContainerRuntimeError as error:
            log.warning("runtime: %s", error)
            # Tolerate a short outage, because the runtime may be restarting, which takes about a second.
            if now - self._runtime_at >= MAX_RUNTIME_OUTAGE_SECONDS:
                self._runtime_info = None

    def _previous_conditions(self) -> Sequence[core_v1.NodeCondition]:
        if self._reported is not None:
            return self._reported.status.conditions
        node = self._cached_node()
        return node.status.conditions if node is not None else ()


def _is_unchanged(reported: core_v1.Node | None, node: core_v1.Node) -> bool:
    """Return whether two Nodes are equal apart from their heartbeat times."""
    if reported is None or reported.metadata != node.metadata:
        return False
    statuses = [_without_heartbeats(version.status) for version in (reported, node)]
    return statuses[0] == statuses[1]


def _without_heartbeats(status: core_v1.NodeStatus) -> core_v1.NodeStatus:
    stripped = tuple(msgspec.structs.replace(c, last_heartbeat_time="") for c in status.conditions)
    return msgspec.structs.replace(status, conditions=stripped)
