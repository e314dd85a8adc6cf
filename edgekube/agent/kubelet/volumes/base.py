"""Types and helper functions that all volume types share."""

import math
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Protocol, TypeVar

from edgekube.agent.kubelet.env.downward import PodPlacement
from edgekube.agent.kubelet.volumes.pod_certificates import PodCertificates
from edgekube.agent.state.cluster_cache import ClusterCache
from edgekube.api.edge.local_volumes import LocalVolume
from edgekube.api.resource import Key
from edgekube.api.types import core_v1
from edgekube.lib.aio import DaemonThreads
from edgekube.lib.errors import EdgekubeError

T = TypeVar("T")
DEFAULT_MODE = 0o644
MAX_PROJECTED_BYTES = 32 << 20
"""The maximum total size of the files that the agent writes into one pod's volumes.

The agent holds these files in memory, and they do not count toward the pod's resource limits.
"""
PAGE_BYTES = 4096
MAX_FILE_NAME_LENGTH = 255
DISK_TIMEOUT_SECONDS = 30.0
"""The timeout for a disk operation. Some disks have to spin up first."""


class VolumeError(EdgekubeError):
    """A volume cannot be set up at the moment. The message is shown in a FailedMount event."""


class VolumeGuard(Protocol):
    """Decides whether containers may use a local-path volume. `agent.kubelet.local_volumes` implements it."""

    async def check(self, volume: LocalVolume) -> None:
        """Inspect a volume's disk, so that the result of `refusal` is current."""

    def refusal(self, volume: LocalVolume, path: Path) -> str:
        """Return why no container may start with the volume at `path`, or "" if containers may start."""


def private_dir_of(directory: Path) -> Path:
    """Return the directory that holds the identity and the copies of a local-path volume."""
    suffix = ".edgekube"
    # A shortened name is still unique, because it starts with the name of the volume.
    return directory.parent / (directory.name[: MAX_FILE_NAME_LENGTH - len(suffix)] + suffix)


def image_of(directory: Path) -> Path:
    """Return the disk image that is mounted at the directory of a protected volume."""
    return private_dir_of(directory) / "image"


def unmounted_message(mount_point: Path) -> str:
    """Describe a volume's disk that is not mounted, and the remedy."""
    return f"no disk is mounted at {mount_point}. Mount it, or remove it from /etc/fstab if it is gone"


async def on_disk(
    disks: DaemonThreads,
    path: Path,
    work: Callable[[], T],
    *,
    timeout_seconds: float | None = DISK_TIMEOUT_SECONDS,
) -> T:
    """Run a blocking file system operation in a thread, with a timeout.

    Args:
        disks: The threads for operations that may hang.
        path: The path that the operation accesses.
        work: The blocking function to call.
        timeout_seconds: How long to wait, or None to wait without a limit.

    Returns:
        The result of `work`.

    Raises:
        VolumeError: The operation timed out.
    """
    try:
        return await disks.run(str(path), work, timeout_seconds=timeout_seconds)
    except TimeoutError as error:
        raise VolumeError(
            f"timed out accessing {path}: check that its disk or file server is available"
        ) from error


@dataclass(frozen=True, slots=True)
class VolumeFile:
    """The content, mode and owner of a file in a volume."""

    data: bytes
    mode: int = DEFAULT_MODE
    owner: int = 0
    """The owner's user ID.

    It is set only for credentials, and requires that the agent may change file owners.
    """


Files = Mapping[str, VolumeFile]
"""The files of a volume, keyed by their path relative to the volume."""


@dataclass(slots=True)
class FileBudget:
    """Tracks how many more bytes the agent may write into a pod's volumes."""

    remaining_bytes: int = MAX_PROJECTED_BYTES

    def spend(self, files: Files) -> Files:
        """Subtract the size of `files` from the bytes that the pod's volumes may still use.

        Each file, and each directory in its path, adds the size of one memory page as overhead.
        The files are returned unchanged.

        Raises:
            VolumeError: The files exceed the remaining bytes.
        """
        self.remaining_bytes -= sum(
            len(file.data) + PAGE_BYTES * (1 + path.count("/")) for path, file in files.items()
        )
        if self.remaining_bytes < 0:
            raise VolumeError(
                "the Secrets, ConfigMaps and downward API fields in the pod's volumes "
                f"exceed the limit of {MAX_PROJECTED_BYTES >> 20} MiB"
            )
        return files


TokenSource = Callable[[str, int], Awaitable[tuple[str, str]]]
"""A function that requests a ServiceAccount token.

It takes the audience and the lifetime in seconds, and returns the token and its expiration time (RFC 3339).
"""


@dataclass(frozen=True, slots=True, kw_only=True)
class VolumeContext:
    """The inputs needed to set up the volumes of one pod."""

    pod: core_v1.Pod
    folder: Path
    """The pod's directory on the node."""
    cache: ClusterCache
    config_map: Callable[[Key], core_v1.ConfigMap | None]
    secret: Callable[[Key], core_v1.Secret | None]
    placement: PodPlacement
    token: TokenSource
    certificates: PodCertificates
    now: float
    """The current time, in seconds since the epoch."""
    resumed: bool = False
    """Whether the pod already ran on this node.

    If so, it may continue without data that only the server can provide.
    """
    tmpfs: bool = True
    """Whether the agent may mount a tmpfs for memory-backed volumes."""
    disks: DaemonThreads
    """Threads for accessing external disks and file servers, which may hang."""
    budget: FileBudget = field(default_factory=FileBudget)

    @property
    def namespace(self) -> str:
        """The pod's namespace."""
        return self.pod.metadata.namespace

    @property
    def fs_group_policy(self) -> str:
        """The pod's fsGroupChangePolicy, either "Always" or "OnRootMismatch"."""
        context = self.pod.spec.security_context
        return (context.fs_group_change_policy if context else "") or "Always"

    @property
    def fs_group(self) -> int | None:
        """The ID of the group that owns the volumes, or None if the pod sets no fsGroup."""
        context = self.pod.spec.security_context
        return context.fs_group if context else None

    @property
    def user(self) -> int | None:
        """The runAsUser that all containers of the pod share.

        It is None if the containers have different values, or if their images determine the user.
        """
        general = self.pod.spec.security_context
        users = set()
        for container in (*self.pod.spec.init_containers, *self.pod.spec.containers):
            own = container.security_context
            mine = own.run_as_user if own else None
            users.add(mine if mine is not None else general.run_as_user if general else None)
        return users.pop() if len(users) == 1 else None


@dataclass(frozen=True, slots=True)
class MountedVolume:
    """A volume that has been set up on the node."""

    path: Path
    refresh_at: float = math.inf
    """When to update the volume, for example to rotate a token, in seconds since the epoch."""


@dataclass(frozen=True, slots=True)
class ProjectedFiles:
    """The files to write into a volume, and the time at which they must be refreshed."""

    files: Files
    refresh_at: float = math.inf


def select_files(
    data: Mapping[str, bytes],
    items: tuple[core_v1.KeyToPath, ...],
    default_mode: int | None,
    *,
    what: str,
    optional: bool,
) -> dict[str, VolumeFile]:
    """Convert the selected keys of a ConfigMap or Secret into files.

    Args:
        data: The object's values, by key.
        items: The keys to select and their file paths. If empty, all keys are selected.
        default_mode: The mode of files that have none of their own. None means 0644.
        what: The kind of object, for the error message, such as "secret".
        optional: Whether to skip keys that do not exist.

    Raises:
        VolumeError: A required key does not exist.
    """
    mode = DEFAULT_MODE if default_mode is None else default_mode
    if not items:
        return {key: VolumeFile(value, mode) for key, value in data.items()}
    files: dict[str, VolumeFile] = {}
    for item in items:
        if item.key in data:
            files[item.path] = VolumeFile(data[item.key], mode if item.mode is None else item.mode)
        elif not optional:
            raise VolumeError(
                f"{what} references non-existent {what.partition(' ')[0]} key: {item.key}",
                problem_reason="KeyMissing",
            )
    return files
