"""Dependencies that all parts of the kubelet share."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, NamedTuple

from edgekube.api.resource import Key
from edgekube.api.types import core_v1
from edgekube.board.base import BoardFacts
from edgekube.control.cluster_cache import ClusterCache
from edgekube.control.recorded_times import RecordedTimes
from edgekube.control.reporter import MAX_MESSAGE, NodeEvent, Reporter
from edgekube.lib.clock import Clock
from edgekube.network.base import Attachment, PodNetwork
from edgekube.node.config import KubeletConfig
from edgekube.node.container_cache import ContainerCache
from edgekube.node.devices import DeviceManager
from edgekube.node.env.downward import PodPlacement
from edgekube.node.node_images import NodeImages
from edgekube.node.plugins.manager import PluginManager
from edgekube.node.pod.allocation import Allocations
from edgekube.node.pod.status_checkpoint import StatusCheckpoint
from edgekube.node.pod_cgroups import PodCgroups
from edgekube.node.probes.prober import Prober
from edgekube.node.volumes.manager import VolumeManager
from edgekube.runtime.base import ContainerInfo, ContainerRuntime

POD_PATH = "v1/pods"


def _none(_key: object) -> None:
    return None


class HardwareStatus(NamedTuple):
    """What the Node and its stats summary say of the board's health and devices."""

    conditions: Mapping[str, tuple[bool, str, str]] = {}
    """Status, reason and message by type."""
    figures: Mapping[str, float] = {}
    labels: Mapping[str, str] = {}
    annotations: Mapping[str, str] = {}


class BudgetStatus(NamedTuple):
    """What the board's budgets demand now."""

    is_over: bool = False
    is_metered: bool = False
    pulls_wait: str = ""
    """Why large images are not pulled; "": they are."""
    conditions: Mapping[str, tuple[bool, str, str]] = {}


@dataclass(slots=True)
class KubeletContext:
    """Configuration, caches, runtime and managers of this node."""

    config: KubeletConfig
    cache: ClusterCache
    reporter: Reporter
    runtime: ContainerRuntime
    facts: BoardFacts
    clock: Clock
    times: RecordedTimes
    """Reads times of pods and containers, for durations: a board's clock is often set after they began."""
    containers: ContainerCache
    images: NodeImages
    volumes: VolumeManager
    prober: Prober
    status_checkpoint: StatusCheckpoint
    allocations: Allocations
    cgroups: PodCgroups
    devices: DeviceManager
    plugins: PluginManager
    network: PodNetwork | None = None
    """None until the node's pod CIDR is known."""
    memory_cgroup_problem: str = ""
    """Why memory limits cannot be set until the next boot; "": they can."""
    hardware: HardwareStatus = field(default_factory=HardwareStatus)
    budget: BudgetStatus = field(default_factory=BudgetStatus)
    network_problem: str = ""
    """Why other nodes do not reach this node's pods; "": they do."""
    allocatable: Callable[[], dict[str, str]] = dict
    static_pod: Callable[[Key], core_v1.Pod | None] = _none
    """The static pod that a mirror pod of that name shows."""
    system_log: Callable[[core_v1.Pod], Path | None] = _none
    """The log of the part of the agent that a mirror pod shows."""
    offline_run: Callable[[core_v1.Pod], core_v1.Pod | None] = _none
    """The pod that did a Job's pod's work while the server was away."""
    on_summary: Callable[[Mapping[str, Any]], None] = _none
    """Called with the node's part of each summary, sent or not."""
    on_log_dropped: Callable[[ContainerInfo], None] = _none

    def place(self, address: str, attachment: Attachment | None = None) -> PodPlacement:
        """Return where a pod with that (main) address is; others are its attachment's."""
        others = attachment.addresses if attachment is not None else ()
        config = self.config
        nodes = ",".join(filter(None, (config.node_ip, config.other_ip)))
        return PodPlacement(
            address, config.node_ip, self.allocatable(), pod_ips=",".join(others) or address, node_ips=nodes
        )

    def tell(self, reason: str, message: str, *, warning: bool = False) -> None:
        """Report an event about the node itself; its uid is its name, as the kubelet has it."""
        name = self.config.node_name
        kind = "Warning" if warning else "Normal"
        self.reporter.event(
            NodeEvent(path="v1/nodes", key=Key("", name), uid=name, type=kind, reason=reason, message=message)
        )

    def event(
        self, pod: core_v1.Pod, reason: str, message: str, *, warning: bool = False, container: str = ""
    ) -> None:
        """Report an event about a pod, or about one of its containers."""
        path = ""
        if container:
            path = f"spec.{_list_of(pod, container)}{{{container}}}"
        meta = pod.metadata
        self.reporter.event(
            NodeEvent(
                path=POD_PATH, key=Key(meta.namespace, meta.name), uid=meta.uid,
                type="Warning" if warning else "Normal", reason=reason, message=message[:MAX_MESSAGE], field_path=path,
            )
        )  # fmt: skip


def _list_of(pod: core_v1.Pod, container: str) -> str:
    """Return which list of the spec a container is in."""
    spec = pod.spec
    if any(item.name == container for item in spec.init_containers):
        return "initContainers"
    if any(item.name == container for item in spec.ephemeral_containers):
        return "ephemeralContainers"
    return "containers"
