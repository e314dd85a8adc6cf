"""
The container runtime port: containers, exec sessions and images of one node (what CRI is to a kubelet).

A container joins a network namespace made by the network port; there is no sandbox container.
The kubelet keeps its own data in container labels, so that a restarted agent adopts running containers.
"""

from collections.abc import AsyncIterator, Mapping, Sequence
from dataclasses import dataclass, field
from enum import Enum
from pathlib import Path
from typing import Protocol

from edgekube.lib.errors import EdgekubeError
from edgekube.runtime.spec import ContainerSpec, ResourceLimits

POD_UID_LABEL = "edgekube.io/pod-uid"
"""Label of every container that belongs to a pod."""
SECRETS_LABEL = "edgekube.io/secrets"
"""Label of containers with Secrets in their environment: what the runtime stored of them is overwritten when they go."""


class ContainerRuntimeError(EdgekubeError):
    """The runtime refused or failed; the port's base error. `str()` is fit for an event."""


class RuntimeUnavailable(ContainerRuntimeError):
    """The runtime's service does not answer (killed, hung): what was asked may or may not have happened. Retry."""


class ContainerNotFound(ContainerRuntimeError):
    """The container does not exist (any more)."""


class StartInterrupted(ContainerRuntimeError):
    """A container's start was interrupted by the death of agent or service, and cannot continue: recreate it."""


class ImageNotFound(ContainerRuntimeError):
    """The image is not on the node."""


class ImagePullError(ContainerRuntimeError):
    """The image could not be pulled (kubelet's ErrImagePull)."""


class RegistryUnavailable(ImagePullError):
    """The registry cannot be reached, or the connection failed: a retry may succeed."""


class PullTooLarge(RegistryUnavailable):
    """The pull needs more bytes from the registry than it may take, or that cannot be known."""


class InvalidContainerSpec(ContainerRuntimeError):
    """The specification cannot be satisfied (kubelet's CreateContainerError)."""


class RuntimeHandlerNotFound(InvalidContainerSpec):
    """The RuntimeClass handler names an OCI runtime that this machine does not have."""

    def __init__(self, handler: str) -> None:
        super().__init__(f'no runtime for "{handler}" is configured')


class ContainerPhase(Enum):
    """A container's state."""

    CREATED = "created"
    RUNNING = "running"
    PAUSED = "paused"
    EXITED = "exited"
    UNKNOWN = "unknown"


@dataclass(frozen=True, slots=True)
class ProcessUser:
    """User, group and supplementary groups of a process."""

    uid: int
    gid: int
    groups: tuple[int, ...] = ()


@dataclass(frozen=True, slots=True, kw_only=True)
class ContainerInfo:
    """A container's status. Times are seconds since the epoch, 0 when not yet."""

    id: str
    name: str
    image: str
    image_id: str
    phase: ContainerPhase
    labels: Mapping[str, str]
    pid: int = 0
    created_at: float = 0.0
    started_at: float = 0.0
    finished_at: float = 0.0
    exit_code: int = 0
    oom_killed: bool = False
    error: str = ""
    runtime: str = "podman"
    """The scheme of its containerID in a pod's status."""
    user: ProcessUser | None = None
    """Who its first process was started as; None before that, or when the runtime does not tell."""


@dataclass(frozen=True, slots=True)
class ContainerEvent:
    """A container's state changed: `action` is created, started, died, oom or removed."""

    id: str
    action: str
    labels: Mapping[str, str]


@dataclass(frozen=True, slots=True, kw_only=True)
class ContainerStats:
    """A container's resource use: CPU in ns since its start, memory in bytes."""

    id: str
    cpu_ns: int
    memory_bytes: int
    working_set_bytes: int
    pids: int


@dataclass(frozen=True, slots=True, kw_only=True)
class ImageInfo:
    """An image on the node; `names` are tags, `digests` repo digests, `user` the config's USER."""

    id: str
    names: tuple[str, ...]
    digests: tuple[str, ...] = ()
    size: int = 0
    user: str = ""
    architecture: str = field(default="", compare=False)
    """GOARCH; "" in lists, which do not tell."""
    label_bytes: int = 0
    """Length of its labels, all of which the runtime repeats with each container."""
    unsafe: str = ""
    """A setting by which it would reach beyond its container, in words; "" if it has none."""


@dataclass(frozen=True, slots=True)
class RegistryCredentials:
    """Username and password for a registry."""

    username: str
    password: str


class ProcessSession(Protocol):
    """Streams of a process, by exec or attach. Output comes as (channel, data): 1 stdout, 2 stderr."""

    async def write(self, data: bytes) -> None:
        """Write to stdin; b"" closes it."""
        ...

    async def read(self) -> tuple[int, bytes] | None:
        """Return the next (1 stdout | 2 stderr, data); None at the end. With a TTY all is stdout."""
        ...

    async def resize(self, width: int, height: int) -> None:
        """Set the terminal's size in characters."""
        ...

    async def wait(self) -> int:
        """Return the exit code (exec; 0 for attach) after the output has ended."""
        ...

    async def close(self) -> None:
        """Close the streams; an exec'd process runs on."""
        ...


class ContainerManager(Protocol):
    """Creates, starts, stops and lists containers. All methods raise ContainerRuntimeError."""

    async def create(self, spec: ContainerSpec) -> str:
        """Create and return the id; an existing container of that name is replaced if it never ran."""
        ...

    async def start(self, container: str) -> None:
        """Start; no-op when it runs."""
        ...

    async def stop(self, container: str, *, grace: float) -> None:
        """Send the stop signal, SIGKILL after `grace` seconds; returns when it has ended. No-op when it has."""
        ...

    async def remove(self, container: str) -> None:
        """Remove with its image's volumes, killing if needed; no-op when it is gone."""
        ...

    async def update(self, container: str, limits: ResourceLimits) -> None:
        """
        Change a running container's cgroup limits; None leaves as it is, the OOM score stays.

        Before lowering memory, compare with the use: below it, cgroup v1 refuses and v2 kills.
        """
        ...

    async def list(self) -> Sequence[ContainerInfo]:
        """Return all containers that carry `POD_UID_LABEL`, running or not."""
        ...

    async def inspect(self, container: str) -> ContainerInfo:
        """Return one container; raises ContainerNotFound."""
        ...

    def events(self) -> AsyncIterator[ContainerEvent]:
        """Yield events from now on; raises RuntimeUnavailable when the stream breaks (then list again)."""
        ...

    async def stats(self) -> Sequence[ContainerStats]:
        """Return the resource use of each running container."""
        ...

    async def writable_layer_sizes(self) -> Mapping[str, int]:
        """Return the bytes in each container's writable layer, by id; slow, since the runtime walks the files."""
        ...

    async def remove_unused_volumes(self) -> None:
        """Remove what images' volumes left on the disk: those of containers that were not removed properly."""
        ...


EXEC_OUTPUT_BYTES = 10 * 1024


@dataclass(frozen=True, slots=True)
class ExecResult:
    """A command's exit code, and the first EXEC_OUTPUT_BYTES of its stdout and stderr."""

    exit_code: int
    output: bytes


class SessionManager(Protocol):
    """Runs processes in containers and attaches to them."""

    async def exec(self, container: str, command: Sequence[str], *, stdin: bool, tty: bool) -> ProcessSession:
        """Run a further process in a running container; raises ContainerNotFound, ContainerRuntimeError."""
        ...

    async def exec_sync(self, container: str, command: Sequence[str]) -> ExecResult:
        """Run a command to its end, cheaply: for probes and hooks (CRI: ExecSync). Raises as `exec`, or fails by its code."""
        ...

    async def attach(self, container: str, *, stdin: bool, tty: bool) -> ProcessSession:
        """Attach to the container's main process."""
        ...

    async def reopen_log(self, container: str) -> None:
        """Make the log writer reopen `log_path` (after a rotation renamed it)."""
        ...


class ImageManager(Protocol):
    """Pulls, lists and removes images."""

    async def inspect(self, image: str) -> ImageInfo:
        """Return the image of that reference; raises ImageNotFound."""
        ...

    async def pull(
        self, image: str, credentials: RegistryCredentials | None = None, *, max_bytes: int | None = None
    ) -> str:
        """Pull, `max_bytes` of layers at most, and return the image id; raises ImagePullError."""
        ...

    async def list(self) -> Sequence[ImageInfo]:
        """Return all images."""
        ...

    async def remove(self, image: str) -> None:
        """Remove an unused image; no-op when it is gone."""
        ...

    async def untag(self, name: str) -> None:
        """
        Remove a full name with a tag, even if containers use the image. Do nothing if no image has that name.

        Containers keep running. The runtime may delete an image that has neither names nor containers left.
        """
        ...

    async def load(self, archive: Path) -> Sequence[str]:
        """
        Load a Docker or OCI archive, and return the full names of its images.

        A name without a registry belongs to Docker Hub, as in Kubernetes: `nginx` is `docker.io/library/nginx:latest`.
        """
        ...

    async def remove_partial_downloads(self) -> None:
        """Delete the partial blobs of interrupted pulls to free disk space; such pulls start over."""
        ...


@dataclass(frozen=True, slots=True)
class RuntimeInfo:
    """Name and version for a Node's `status.nodeInfo`."""

    name: str
    version: str
    cgroup_version: int


class ContainerRuntime(Protocol):
    """A container runtime: containers, exec sessions and images."""

    @property
    def containers(self) -> ContainerManager:
        """Containers."""
        ...

    @property
    def sessions(self) -> SessionManager:
        """Exec and attach."""
        ...

    @property
    def images(self) -> ImageManager:
        """Images on the node."""
        ...

    async def info(self) -> RuntimeInfo:
        """Return name and version; raises RuntimeUnavailable."""
        ...

    async def close(self) -> None:
        """Close connections; containers run on."""
        ...
