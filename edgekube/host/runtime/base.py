"""Defines the container runtime interface, which manages the containers, exec sessions and images of a node.

This interface has the role that the CRI has for the kubelet. Unlike the CRI, it has no sandbox container.
Each container joins a network namespace that the network backend has created.

The kubelet stores its own data in container labels, so that a restarted agent can adopt running containers.
"""

from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from dataclasses import dataclass, field
from enum import Enum
from pathlib import Path
from typing import Protocol

from edgekube.host.runtime.spec import ContainerSpec, ResourceLimits
from edgekube.lib.errors import EdgekubeError

POD_NAMESPACE_LABEL = "edgekube.io/pod-namespace"
LOG_PATH_LABEL = "edgekube.io/log-path"
"""The container label that holds `ContainerSpec.log_path`."""
HANDLER_LABEL = "edgekube.io/runtime-handler"
"""The container label that holds `ContainerSpec.handler`. It is absent for the default runtime."""
POD_UID_LABEL = "edgekube.io/pod-uid"
"""The label that is set on every container that belongs to a pod."""


class ContainerRuntimeError(EdgekubeError):
    """Base class for all container runtime errors. The message is suitable for an Event."""


class RuntimeUnavailable(ContainerRuntimeError):
    """The runtime service does not respond, for example because it was killed or it hangs.

    The requested operation may or may not have taken place. The caller should retry.
    """


class ContainerNotFound(ContainerRuntimeError):
    """The container does not exist or has been removed."""


class StartInterrupted(ContainerRuntimeError):
    """The agent or the runtime service died while the container was starting.

    The start cannot be resumed, so the caller must recreate the container.
    """


class ImageNotFound(ContainerRuntimeError):
    """The image is not on the node."""


class ImagePullError(ContainerRuntimeError):
    """The image could not be pulled (kubelet's ErrImagePull)."""


class InvalidImage(ImagePullError):
    """The node refuses the content of an image that was pulled or loaded, so a retry cannot succeed."""


class RegistryUnavailable(ImagePullError):
    """The registry is unreachable or the connection failed, so a retry may succeed."""


class PullTooLarge(RegistryUnavailable):
    """The pull would exceed its download limit, or its size cannot be determined."""

    problem_reason = "ImagePullDeferred"


class NoRoomForImage(RegistryUnavailable):
    """The image does not fit on the disk. As with an unreachable registry, a later pull may succeed."""

    problem_reason = "ImageDiskFull"


class NoMemoryForImage(RegistryUnavailable):
    """The pull was stopped to keep the node's memory for its pods. A later pull may succeed."""

    problem_reason = "ImageMemoryLow"


class InvalidContainerSpec(ContainerRuntimeError):
    """The runtime cannot create a container with this spec (kubelet's CreateContainerError)."""


class RuntimeHandlerNotFound(InvalidContainerSpec):
    """The RuntimeClass handler names an OCI runtime that this machine does not have."""

    problem_reason = "RuntimeHandlerMissing"

    def __init__(self, handler: str, missing_program: str = "") -> None:
        super().__init__(
            f'the runtime for "{handler}" is {missing_program}, which is not installed'
            if missing_program
            else f'no runtime for "{handler}" is configured'
        )


class ContainerPhase(Enum):
    """The lifecycle state of a container."""

    CREATED = "created"
    RUNNING = "running"
    PAUSED = "paused"
    EXITED = "exited"
    UNKNOWN = "unknown"


@dataclass(frozen=True, slots=True)
class ProcessUser:
    """The user, group and supplementary groups of a process."""

    uid: int
    gid: int
    groups: tuple[int, ...] = ()


@dataclass(frozen=True, slots=True, kw_only=True)
class ContainerInfo:
    """The status of a container.

    Times are in seconds since the epoch. A time of 0 means that the event has not happened yet.
    """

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
    """The scheme of the `containerID` field in the pod's status."""
    user: ProcessUser | None = None
    """The user that the container's first process was started as.

    None if the container has not started, or if the runtime does not report the user.
    """


@dataclass(frozen=True, slots=True)
class ContainerEvent:
    """A change in the state of a container.

    `action` is "created", "started", "died", "oom" or "removed". The action "lost" has no ID. It means that
    events may be missing, so the caller should list the containers again.
    """

    id: str
    action: str
    labels: Mapping[str, str]


@dataclass(frozen=True, slots=True, kw_only=True)
class DiskIo:
    """The requests and bytes that a container has read from and written to one disk."""

    reads: int = 0
    writes: int = 0
    read_bytes: int = 0
    written_bytes: int = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class ContainerStats:
    """The resource usage of a container. Counters start when the container starts.

    A value is 0 if the kernel lacks the cgroup controller that measures it.
    """

    id: str
    cpu_ns: int
    memory_bytes: int
    working_set_bytes: int
    pids: int
    rss_bytes: int = 0
    cache_bytes: int = 0
    swap_bytes: int = 0
    page_faults: int = 0
    major_page_faults: int = 0
    cpu_periods: int = 0
    """The number of periods of the CPU limit in which the container ran."""
    throttled_periods: int = 0
    throttled_ns: int = 0
    disks: Mapping[str, DiskIo] = field(default_factory=dict)
    """The I/O on each disk, by device number, such as "179:0"."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ImageInfo:
    """An image that is stored on the node.

    `names` holds the image's tags, `digests` its repository digests, and `user` the USER from its
    configuration. The digest of an index precedes that of a single architecture. An image may lose its
    digests when its tag moves to another image.
    """

    id: str
    names: tuple[str, ...]
    digests: tuple[str, ...] = ()
    size: int = 0
    user: str = ""
    architecture: str = field(default="", compare=False)
    """The architecture as a GOARCH value. It is "" in image lists, which do not include it."""
    is_pulled: bool = field(default=False, compare=False)
    """Whether the image has a name that only the agent's pulls assign."""
    memory_bytes: int = field(default=0, compare=False)
    """An estimate of the memory that the stored image costs the node, or 0 if it is unknown.

    Like `size`, it includes shared layers. Only image lists have it.
    """
    label_bytes: int = 0
    """The total size of the image's labels. The runtime copies these labels to each container.

    It may be 0 in image lists.
    """
    unsafe: str = ""
    """A description of an image setting that would give access outside the container, or "" if there is none.
    """


@dataclass(frozen=True, slots=True, kw_only=True)
class ClusterServers:
    """The API servers from which a node pulls pushed images, and the node's TLS files for them."""

    urls: Callable[[], Sequence[str]]
    """Returns the URLs of the servers, starting with the one that is most likely to respond."""
    authority: Path
    certificate: Path
    key: Path
    shown_as: str = ""
    """The URL for messages, if `urls` returns only a local port that is forwarded to it."""


@dataclass(frozen=True, slots=True)
class RegistryCredentials:
    """The username and password for a registry.

    If the username is empty, the password is an OAuth 2 refresh token, which Docker calls an identity token.
    """

    username: str
    password: str


class ProcessSession(Protocol):
    """The input and output streams of a process, opened by exec or attach."""

    async def write(self, data: bytes) -> None:
        """Write to the process's stdin. Empty data closes stdin."""
        ...

    async def read(self) -> tuple[int, bytes] | None:
        """Read the next chunk of output.

        Returns:
            A (channel, data) pair, or None when the output has ended. Channel 1 is stdout and channel 2 is
            stderr. With a TTY, all output is on stdout.
        """
        ...

    async def resize(self, width: int, height: int) -> None:
        """Set the terminal's size in characters."""
        ...

    async def wait(self) -> int:
        """Wait for the output to end and return the exit code, which is always 0 for attach."""
        ...

    async def close(self) -> None:
        """Close the streams. A process that was started by exec keeps running."""
        ...


class ContainerManager(Protocol):
    """Creates, starts, stops and lists containers. Any method can raise ContainerRuntimeError."""

    async def create(self, spec: ContainerSpec) -> str:
        """Create a container and return its ID.

        An existing container with the same name is replaced if it has never run.
        """
        ...

    async def start(self, container: str) -> None:
        """Start a container. Do nothing if it is already running."""
        ...

    async def stop(self, container: str, *, grace: float) -> None:
        """Stop a container and wait for it to exit. Do nothing if it has already exited.

        The container receives its stop signal first, and SIGKILL after `grace` seconds.
        """
        ...

    async def remove(self, container: str) -> None:
        """Remove a container and the volumes that its image declares.

        A running container is killed first. Do nothing if the container does not exist.
        """
        ...

    async def update(self, container: str, limits: ResourceLimits) -> None:
        """Change the cgroup limits of a running container.

        A limit of None keeps its current value. The OOM score is never changed.

        Check the current memory usage before lowering the memory limit. If the limit is below the usage,
        cgroup v1 rejects it and cgroup v2 kills processes.
        """
        ...

    async def list(self) -> Sequence[ContainerInfo]:
        """Return all containers that carry `POD_UID_LABEL`, running or not."""
        ...

    async def inspect(self, container: str) -> ContainerInfo:
        """Return the status of a container. Raise ContainerNotFound if it does not exist."""
        ...

    def events(self) -> AsyncIterator[ContainerEvent]:
        """Yield container events as they occur, starting now.

        Raises:
            RuntimeUnavailable: The event stream broke. The caller should list the containers again.
        """
        ...

    async def stats(self) -> Sequence[ContainerStats]:
        """Return the resource usage of each running container."""
        ...

    async def writable_layer_sizes(self) -> Mapping[str, int]:
        """Return the size in bytes of each container's writable layer, by container ID.

        This call is slow, because the runtime scans all files.
        """
        ...

    async def remove_unused_volumes(self) -> None:
        """Remove leftover volumes that were created for the VOLUME instructions of images.

        Such volumes remain if a container was not removed cleanly.
        """
        ...


EXEC_OUTPUT_BYTES = 10 * 1024


@dataclass(frozen=True, slots=True)
class ExecResult:
    """The exit code of a command and the first EXEC_OUTPUT_BYTES of its stdout and stderr."""

    exit_code: int
    output: bytes


class SessionManager(Protocol):
    """Runs processes in containers (exec), and attaches to the containers' main processes."""

    async def exec(self, container: str, command: Sequence[str], *, stdin: bool, tty: bool) -> ProcessSession:
        """Start an additional process in a running container.

        Args:
            container: The container ID.
            command: The program and its arguments.
            stdin: Whether the caller will write to the process's stdin.
            tty: Whether to allocate a terminal.

        Raises:
            ContainerNotFound: The container does not exist.
            ContainerRuntimeError: The process could not be started.
        """
        ...

    async def exec_sync(self, container: str, command: Sequence[str]) -> ExecResult:
        """Run a command in a container and wait for it to finish, like ExecSync in the CRI.

        This is the low-overhead method for probes and lifecycle hooks. If the command cannot be run, this
        method either raises the same errors as `exec` or reports the failure in the exit code.
        """
        ...

    async def attach(self, container: str, *, stdin: bool, tty: bool) -> ProcessSession:
        """Attach to the container's main process.

        Args:
            container: The container ID.
            stdin: Whether the caller will write to the process's stdin.
            tty: Whether the caller expects a terminal.
        """
        ...

    async def reopen_log(self, container: str) -> None:
        """Make the container's log writer reopen `log_path` after log rotation renamed the file."""
        ...


class ImageManager(Protocol):
    """Pulls, lists and removes images."""

    async def inspect(self, image: str) -> ImageInfo:
        """Return the image with the given reference. Raise ImageNotFound if it is not on the node."""
        ...

    async def pull(
        self,
        image: str,
        credentials: RegistryCredentials | None = None,
        *,
        max_bytes: int | None = None,
        on_fallback: Callable[[str], None] = lambda _: None,
    ) -> str:
        """Pull an image and return its ID.

        Args:
            image: The image reference.
            credentials: The registry credentials, or None to use none.
            max_bytes: The maximum total size of the layers to download, or None for no limit.
            on_fallback: Receives the reason whenever a pushed image needs a whole layer instead of a delta.

        Raises:
            ImagePullError: The pull failed.
        """
        ...

    async def list(self) -> Sequence[ImageInfo]:
        """Return all images."""
        ...

    async def remove(self, image: str) -> None:
        """Remove an unused image. Do nothing if it does not exist."""
        ...

    async def untag(self, name: str) -> None:
        """Remove a full `name:tag` from its image, even if containers use the image.

        Do nothing if no image has that name. Containers keep running. The runtime may delete an image that
        has no names and no containers left.
        """
        ...

    async def load(self, archive: Path) -> Sequence[str]:
        """Load a Docker or OCI archive, and return the full names of its images.

        As in Kubernetes, a name without a registry belongs to Docker Hub. For example, `nginx` means
        `docker.io/library/nginx:latest`.
        """
        ...

    async def remove_partial_downloads(self) -> None:
        """Delete the partial blobs of interrupted image pulls to free disk space.

        Those pulls must then start again from the beginning.
        """
        ...


@dataclass(frozen=True, slots=True)
class RuntimeInfo:
    """The runtime's name and version, as reported in a Node's `status.nodeInfo`."""

    name: str
    version: str
    handlers: tuple[str, ...] = ()
    """The RuntimeClass handlers that containers can use, in alphabetical order."""


@dataclass(frozen=True, slots=True, kw_only=True)
class HandlerInfo:
    """The OCI runtime that a RuntimeClass handler selects."""

    is_gvisor: bool


class ContainerRuntime(Protocol):
    """A container runtime, which manages containers, exec sessions and images."""

    @property
    def containers(self) -> ContainerManager:
        """The interface for managing containers."""
        ...

    @property
    def sessions(self) -> SessionManager:
        """The interface for exec and attach."""
        ...

    @property
    def images(self) -> ImageManager:
        """The interface for managing the node's images."""
        ...

    async def inspect_handler(self, handler: str) -> HandlerInfo:
        """Return the OCI runtime of a handler. Raise InvalidContainerSpec if it is missing or too old."""
        ...

    async def info(self) -> RuntimeInfo:
        """Return the runtime's name and version. Raise RuntimeUnavailable if it does not respond."""
        ...

    async def close(self) -> None:
        """Close the connections to the runtime. Containers keep running."""
        ...
