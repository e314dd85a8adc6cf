"""Types that all kinds of volumes share: their inputs and results."""

import math
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import TypeVar

from edgekube.api.resource import Key
from edgekube.api.types import core_v1
from edgekube.lib.aio import DaemonThreads
from edgekube.lib.errors import EdgekubeError
from edgekube.node.env.downward import PodPlacement
from edgekube.node.volumes.pod_certificates import PodCertificates
from edgekube.node_state.cluster_cache import ClusterCache

T = TypeVar("T")
DEFAULT_MODE = 0o644
MAX_PROJECTED_BYTES = 32 << 20
"""Of all files that the agent writes into one pod's volumes: they are in its memory, and count towards no limit of the pod."""
PAGE_BYTES = 4096
PATIENCE = 30.0
"""Seconds that a disk may take to answer: some have to spin up."""


class VolumeError(EdgekubeError):
    """A volume cannot be set up (yet); the message is for a FailedMount event."""


async def on_disk(
    disks: DaemonThreads, path: Path, work: Callable[[], T], *, patience: float | None = PATIENCE
) -> T:
    """Do `work` on the file system of `path`; raises VolumeError when that does not answer."""
    try:
        return await disks.run(str(path), work, patience=patience)
    except TimeoutError as error:
        raise VolumeError(f"{path} does not answer: its disk or file server may be gone") from error


@dataclass(frozen=True, slots=True)
class VolumeFile:
    """A file in a volume."""

    data: bytes
    mode: int = DEFAULT_MODE
    owner: int = 0
    """User id; it counts for tokens only, and only as far as the agent may give files away."""


Files = Mapping[str, VolumeFile]
"""By path relative to the volume."""


@dataclass(slots=True)
class FileBudget:
    """What may still be written into a pod's volumes, in bytes."""

    left: int = MAX_PROJECTED_BYTES

    def spend(self, files: Files) -> Files:
        """Count files, with a page for each part of their paths, and return them; raises VolumeError."""
        self.left -= sum(len(file.data) + PAGE_BYTES * (1 + path.count("/")) for path, file in files.items())
        if self.left < 0:
            raise VolumeError(
                f"the Secrets, ConfigMaps and fields in a pod's volumes may take at most {MAX_PROJECTED_BYTES >> 20} MiB"
            )
        return files


TokenSource = Callable[[str, int], Awaitable[tuple[str, str]]]
"""(audience, seconds) → token and expiry (RFC 3339)."""


@dataclass(frozen=True, slots=True, kw_only=True)
class VolumeContext:
    """What volumes are made from. `folder` is the pod's own; `now` seconds since the epoch."""

    pod: core_v1.Pod
    folder: Path
    cache: ClusterCache
    config_map: Callable[[Key], core_v1.ConfigMap | None]
    secret: Callable[[Key], core_v1.Secret | None]
    place: PodPlacement
    token: TokenSource
    certificates: PodCertificates
    now: float
    resumed: bool = False
    """The pod has run here before, so that it may go on without what only the master can give."""
    tmpfs: bool = True
    """Whether memory-backed volumes may be mounted."""
    disks: DaemonThreads
    """For looks at file systems other than the node's own."""
    budget: FileBudget = field(default_factory=FileBudget)

    @property
    def namespace(self) -> str:
        """The pod's namespace."""
        return self.pod.metadata.namespace

    @property
    def fs_group_policy(self) -> str:
        """Always or OnRootMismatch."""
        context = self.pod.spec.security_context
        return (context.fs_group_change_policy if context else "") or "Always"

    @property
    def fs_group(self) -> int | None:
        """The group that owns volumes; None: nobody asked."""
        context = self.pod.spec.security_context
        return context.fs_group if context else None

    @property
    def user(self) -> int | None:
        """The one user that all containers are told to run as; None: there are several, or images tell."""
        general = self.pod.spec.security_context
        users = set()
        for container in (*self.pod.spec.init_containers, *self.pod.spec.containers):
            own = container.security_context
            mine = own.run_as_user if own else None
            users.add(mine if mine is not None else general.run_as_user if general else None)
        return users.pop() if len(users) == 1 else None


@dataclass(frozen=True, slots=True)
class MountedVolume:
    """A volume on the node; `refresh_at`: when to update it (token rotation)."""

    path: Path
    refresh_at: float = math.inf


@dataclass(frozen=True, slots=True)
class ProjectedFiles:
    """Files of a projected volume, and until when they are valid."""

    files: Files
    refresh_at: float = math.inf


def pick(
    data: Mapping[str, bytes],
    items: tuple[core_v1.KeyToPath, ...],
    default_mode: int | None,
    *,
    what: str,
    optional: bool,
) -> dict[str, VolumeFile]:
    """Return the files for `items` of `data` (all without items); raises VolumeError for a missing key."""
    mode = DEFAULT_MODE if default_mode is None else default_mode
    if not items:
        return {key: VolumeFile(value, mode) for key, value in data.items()}
    found: dict[str, VolumeFile] = {}
    for item in items:
        if item.key in data:
            found[item.path] = VolumeFile(data[item.key], mode if item.mode is None else item.mode)
        elif not optional:
            raise VolumeError(f"{what} references non-existent {what.partition(' ')[0]} key: {item.key}")
    return found
