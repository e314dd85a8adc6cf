"""Values of a pod's worker: observations, remembered state, and the steps of a plan."""

import math
from dataclasses import dataclass, field, replace

from edgekube.api.types import core_v1
from edgekube.network.base import Attachment
from edgekube.node.pod.allocation import FreeResources
from edgekube.node.probes.state import Health
from edgekube.node_state.reporter import MAX_MESSAGE
from edgekube.runtime.base import ContainerInfo


@dataclass(frozen=True, slots=True, kw_only=True)
class Failure:
    """Why a container (or the pod's sandbox) could not be made; times in seconds since the epoch."""

    reason: str
    message: str
    at: float
    retry_at: float
    count: int = 1

    def __post_init__(self) -> None:
        object.__setattr__(self, "message", self.message[:MAX_MESSAGE])


@dataclass(frozen=True, slots=True)
class Restart:
    """A container's crash back-off: wait `delay` seconds after an exit; set at time `since`."""

    delay: float
    since: float


@dataclass(frozen=True, slots=True, kw_only=True)
class TerminationReason:
    """Why the node itself terminates or rejects a pod, which then has failed and is not restarted."""

    reason: str
    message: str
    grace: float | None = None
    """Seconds its containers have at most; None: as many as the pod says."""
    disrupted: bool = False
    """Whether this is a disruption that controllers should not hold against the pod (KEP-3329)."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ObservedPod:
    """The pod's containers in the runtime, and the node's addresses and boot."""

    containers: tuple[ContainerInfo, ...] = ()
    node_ip: str = ""
    other_ip: str = ""
    boot_id: str = ""
    network_ready: bool = True
    begun_at: float | None = None
    """When the pod began (status.startTime), as the clock is set now; None: it has not."""
    room: FreeResources | None = None
    """What the node has, when a resize is desired."""
    device_health: dict[str, tuple[core_v1.ResourceStatus, ...]] = field(default_factory=dict)
    """By container name."""


@dataclass(slots=True)
class WorkerState:
    """State that a worker remembers; lost when the agent stops, and never needed for correctness."""

    removed: bool = False
    """The pod is not in the cluster cache any more."""
    termination: TerminationReason | None = None
    shutdown_grace: float | None = None
    """Seconds its containers have to stop while it is suspended, as when the machine shuts down."""
    attachment: Attachment | None = None
    detached: bool = False
    volumes_ready: bool = False
    volumes_stale: bool = False
    """A ConfigMap, Secret or the pod itself changed."""
    volumes_refresh_at: float = math.inf
    volumes_removed: bool = False
    sandbox: Failure | None = None
    """Why network or volumes could not be made."""
    failures: dict[str, Failure] = field(default_factory=dict)
    """By container name: why it could not be made."""
    start_errors: dict[str, Failure] = field(default_factory=dict)
    """By container id: why it could not be started."""
    restarts: dict[str, Restart] = field(default_factory=dict)
    attempts: dict[str, int] = field(default_factory=dict)
    """By container name: the highest attempt known to have been made."""
    replace: set[str] = field(default_factory=set)
    """Container ids stopped in order to be started anew, whatever they exited with."""
    health: dict[str, Health] = field(default_factory=dict)
    """By container id: what the probes found."""
    messages: dict[str, str] = field(default_factory=dict)
    """By container id: the termination message."""
    granted: dict[str, core_v1.ResourceRequirements] = field(default_factory=dict)
    """By container name: what it may have, whatever the spec asks for by now."""
    applied: dict[str, core_v1.ResourceRequirements] = field(default_factory=dict)
    """By container id: what a resize gave it; what it was made with otherwise."""
    resize: Failure | None = None
    """Why a granted resize could not be done."""
    status: core_v1.PodStatus | None = None
    """As last computed."""
    final: bool = False
    """`status` will not change any more: everything has ended."""

    def clock_set(self, seconds: float) -> None:
        """Move what is waited for: the wall clock was set by so many seconds."""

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
    """Make the pod's network namespace."""


@dataclass(frozen=True, slots=True)
class MakeVolumes:
    """Make or refresh volumes and the files every pod gets."""


@dataclass(frozen=True, slots=True)
class EnsureImage:
    """Have the container's image on the node."""

    container: str


@dataclass(frozen=True, slots=True)
class CreateContainer:
    """Create attempt number `attempt`."""

    container: str
    attempt: int
    pod_restarts: int = 0


@dataclass(frozen=True, slots=True)
class RunContainer:
    """Start a created container and run its postStart hook."""

    container: str
    id: str


@dataclass(frozen=True, slots=True)
class ContainerToStop:
    """One container to stop within `grace` seconds; `message` is the Killing event's."""

    container: str
    id: str
    grace: float
    message: str
    replace: bool = False
    turn: int = 0
    """Its stop signal waits until those of lower turns have ended, as long as its own grace lasts."""


@dataclass(frozen=True, slots=True)
class StopContainers:
    """Stop several at once: preStop hook, stop signal in turns, SIGKILL."""

    targets: tuple[ContainerToStop, ...]


@dataclass(frozen=True, slots=True)
class RemoveContainer:
    """Remove a dead container; `log` says that its log goes too."""

    id: str
    log: bool = False


@dataclass(frozen=True, slots=True)
class GrantResources:
    """Give the pod what it asks for now: from here on that is what it has."""


@dataclass(frozen=True, slots=True)
class ResizeContainer:
    """Change a running container's cgroup to what was granted."""

    container: str
    id: str


@dataclass(frozen=True, slots=True)
class DetachNetwork:
    """Take the network namespace away."""


@dataclass(frozen=True, slots=True)
class RemoveVolumes:
    """Unmount and delete volumes; `everything` deletes logs and the pod's folder and cgroup too."""

    everything: bool


@dataclass(frozen=True, slots=True)
class FinishWorker:
    """Tell that the pod is gone and end the worker."""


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
    """An event that is recorded once for each value of `once`."""

    type: str
    reason: str
    message: str
    container: str
    once: str


@dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    """Steps to take now, in order; plan again when they are done, at the latest after `again` seconds."""

    steps: tuple[Step, ...] = ()
    status: core_v1.PodStatus
    again: float | None = None
    notices: tuple[EventOnce, ...] = ()
    final: bool = False
    """`status` is the last word."""
