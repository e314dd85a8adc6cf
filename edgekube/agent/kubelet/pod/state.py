"""Defines a pod worker's data types: observed state, in-memory state, and steps to perform."""

import math
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import NamedTuple

from edgekube.agent.kubelet.pod.allocation import FreeResources
from edgekube.agent.kubelet.probes.state import Health
from edgekube.api.types import core_v1
from edgekube.host.network.base import Attachment
from edgekube.host.runtime.base import ContainerInfo
from edgekube.protocol.wire import MAX_MESSAGE_LENGTH


@dataclass(frozen=True, slots=True, kw_only=True)
class Failure:
    """A failure to set up a container or a pod sandbox. Times are in seconds since the epoch."""

    reason: str
    message: str
    at: float
    retry_at: float
    count: int = 1
    image: str = ""
    """The image that is unavailable, which belongs to the container or to one of its image volumes."""
    cause: str = ""
    """The reason in the problem catalog, or "" if nothing more specific than `reason` is known."""

    def __post_init__(self) -> None:
        object.__setattr__(self, "message", self.message[:MAX_MESSAGE_LENGTH])


@dataclass(frozen=True, slots=True)
class Restart:
    """A container's crash back-off state.

    `delay` is the time to wait after an exit, in seconds. `since` is the time at which the delay was set.
    `count` is the number of restarts since the container last ran for a day.
    """

    delay: float
    since: float
    count: int = 1


@dataclass(frozen=True, slots=True, kw_only=True)
class TerminationReason:
    """The reason why the node terminates or rejects a pod. The pod then fails and is not restarted."""

    reason: str
    message: str
    grace: float | None = None
    """The maximum grace period in seconds. If it is None, the pod's own grace period applies."""
    disrupted: bool = False
    """Whether this is a disruption, which controllers should not count as the pod's fault (KEP-3329)."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ObservedPod:
    """The observed state of a pod's containers, together with the node's addresses and boot ID."""

    containers: tuple[ContainerInfo, ...] = ()
    node_ip: str = ""
    other_ip: str = ""
    boot_id: str = ""
    network_ready: bool = True
    has_conflict: bool = False
    """Whether another pod still uses a volume or a host port that this pod needs."""
    volume_epochs: str = ""
    """The current value of the container label VOLUME_EPOCHS."""
    start_time: float | None = None
    """The pod's status.startTime, adjusted for wall clock changes. None if the pod has not started."""
    free_resources: FreeResources | None = None
    """The node resources that are available to the pod. None unless a resize is requested."""
    device_health: dict[str, tuple[core_v1.ResourceStatus, ...]] = field(default_factory=dict)
    """The health of the allocated devices, by container name."""


class UpdateState(NamedTuple):
    """The effects of an update on a pod's worker. The package `rollouts` provides them."""

    conditions: Mapping[str, tuple[bool, str, str]] = {}
    """The status, reason and message of additional pod conditions, by type."""
    image_ids: Mapping[str, str] = {}
    """The IDs of the images to use without contacting a registry, by reference."""
    is_candidate: bool = False
    """Whether the pod is to replace another pod, and has not passed its trial yet."""


@dataclass(slots=True)
class WorkerState:
    """A pod worker's in-memory state.

    It is lost when the agent stops, and correctness never depends on it.
    """

    removed: bool = False
    """Whether the pod has been removed from the cluster cache."""
    termination: TerminationReason | None = None
    suspension_reason: str = ""
    """The reason why the node has stopped the running pod on purpose, until it creates a container again."""
    shutdown_grace: float | None = None
    """The grace period in seconds while the pod is suspended, for example during a node shutdown."""
    update: UpdateState | None = None
    outdated_mounts: frozenset[str] = frozenset()
    """The IDs of the containers that were created without a disk that is now mounted."""
    listeners: str | None = None
    """The listening sockets if a Service leads to a closed port, and otherwise None."""
    attachment: Attachment | None = None
    detached: bool = False
    volumes_ready: bool = False
    lacks_token: bool = False
    """Whether the last request for a ServiceAccount token failed."""
    volumes_stale: bool = False
    """Whether the volumes need an update because a ConfigMap, a Secret or the pod has changed."""
    volumes_refresh_at: float = math.inf
    volumes_removed: bool = False
    sandbox: Failure | None = None
    """The last failure to set up the network or the volumes."""
    unhandled_error: str = ""
    """The last error that no step has handled."""
    failures: dict[str, Failure] = field(default_factory=dict)
    """The last failure to create each container, by container name."""
    start_errors: dict[str, Failure] = field(default_factory=dict)
    """The failure to start each container, by container ID."""
    restarts: dict[str, Restart] = field(default_factory=dict)
    first_runs: set[str] = field(default_factory=set)
    """The names of the containers whose next run begins a trial, and so causes no restart delay."""
    attempts: dict[str, int] = field(default_factory=dict)
    """The highest attempt number that is known to have been created, by container name."""
    replace: set[str] = field(default_factory=set)
    """The IDs of containers that were stopped in order to restart them, regardless of their exit code."""
    exit_causes: dict[str, tuple[str, str]] = field(default_factory=dict)
    """The problem reason and the message that explain why a container exits, by container ID."""
    system_errors: dict[str, str] = field(default_factory=dict)
    """The error of the operating system in the last output of each crashed container, by container ID."""
    volume_image_ids: dict[str, dict[str, str]] = field(default_factory=dict)
    """The IDs of the images of image volumes, by container name and image reference."""
    slow_pulls: set[str] = field(default_factory=set)
    """The names of the containers whose start is delayed by a long image pull."""
    health: dict[str, Health] = field(default_factory=dict)
    """The probe results, by container ID."""
    messages: dict[str, str] = field(default_factory=dict)
    """The termination messages, by container ID."""
    granted: dict[str, core_v1.ResourceRequirements] = field(default_factory=dict)
    """The granted resources by container name, which can differ from the current pod spec."""
    applied: dict[str, core_v1.ResourceRequirements] = field(default_factory=dict)
    """The resources applied by a resize, by container ID. Other containers have their initial resources."""
    resize: Failure | None = None
    """The last failure to apply a granted resize."""
    status: core_v1.PodStatus | None = None
    """The most recently computed pod status."""
    final: bool = False
    """Whether all containers have terminated, so that `status` will not change again."""

    def shift_times(self, seconds: float) -> None:
        """Shift all stored timestamps after the wall clock has jumped by `seconds`."""

        def moved(failure: Failure) -> Failure:
            return replace(failure, at=failure.at + seconds, retry_at=failure.retry_at + seconds)

        self.volumes_refresh_at += seconds
        self.sandbox = self.sandbox and moved(self.sandbox)
        self.resize = self.resize and moved(self.resize)
        self.failures = {name: moved(failure) for name, failure in self.failures.items()}
        self.start_errors = {name: moved(failure) for name, failure in self.start_errors.items()}
        self.restarts = {
            name: Restart(restart.delay, restart.since + seconds) for name, restart in self.restarts.items()
        }


@dataclass(frozen=True, slots=True)
class AttachNetwork:
    """A step that creates the pod's network namespace."""


@dataclass(frozen=True, slots=True)
class MakeVolumes:
    """A step that creates or refreshes a pod's volumes and standard files, such as /etc/hosts."""


@dataclass(frozen=True, slots=True)
class EnsureImage:
    """A step that makes a container's image available on the node."""

    container: str


@dataclass(frozen=True, slots=True)
class CreateContainer:
    """A step that creates a container. `attempt` is 0 at first and increases with each restart."""

    container: str
    attempt: int
    pod_restarts: int = 0


@dataclass(frozen=True, slots=True)
class RunContainer:
    """A step that starts a created container and runs its postStart hook."""

    container: str
    id: str


@dataclass(frozen=True, slots=True)
class ContainerToStop:
    """A container to stop within `grace` seconds. `message` is the text of the Killing event."""

    container: str
    id: str
    grace: float
    message: str
    replace: bool = False
    stop_order: int = 0
    """The position in the stop sequence.

    The stop signal is delayed until all containers with a lower value have exited, or until the grace period
    ends.
    """


@dataclass(frozen=True, slots=True)
class StopContainers:
    """A step that stops several containers, using preStop hooks, ordered stop signals and SIGKILL."""

    targets: tuple[ContainerToStop, ...]


@dataclass(frozen=True, slots=True)
class RemoveContainer:
    """A step that removes a dead container, and also its log if `log` is true."""

    id: str
    log: bool = False


@dataclass(frozen=True, slots=True)
class GrantResources:
    """A step that allocates to the pod the resources that its spec currently requests."""


@dataclass(frozen=True, slots=True)
class ResizeContainer:
    """A step that applies a running container's allocated resources to its cgroup."""

    container: str
    id: str


@dataclass(frozen=True, slots=True)
class DetachNetwork:
    """A step that removes the pod's network namespace."""


@dataclass(frozen=True, slots=True)
class RemoveVolumes:
    """A step that unmounts and deletes the pod's volumes.

    If `everything` is true, it also deletes the pod's logs, directory and cgroup.
    """

    everything: bool


@dataclass(frozen=True, slots=True)
class FinishWorker:
    """A step that reports that the pod is gone and stops the worker."""


Step = (
    AttachNetwork
    | MakeVolumes
    | EnsureImage
    | CreateContainer
    | RunContainer
    | StopContainers
    | RemoveContainer
    | GrantResources
    | ResizeContainer
    | DetachNetwork
    | RemoveVolumes
    | FinishWorker
)


@dataclass(frozen=True, slots=True)
class EventOnce:
    """A Kubernetes event that is recorded only once for each value of `dedup_key`."""

    type: str
    reason: str
    message: str
    container: str
    dedup_key: str


@dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    """The steps that a pod worker performs next, in order, and the pod status to report.

    The worker computes a new plan when the steps are done, or after `requeue_after` seconds at the latest.
    """

    steps: tuple[Step, ...] = ()
    status: core_v1.PodStatus
    requeue_after: float | None = None
    events: tuple[EventOnce, ...] = ()
    final: bool = False
    """Whether `status` is the pod's final status."""
