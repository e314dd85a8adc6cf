"""Defines the interfaces between a volume's worker and the features that copy or restore its data."""

import asyncio
from collections.abc import Awaitable, Callable, Coroutine, Mapping, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Protocol

from edgekube.agent.kubelet.local_volumes.disk_images.base import DiskImages
from edgekube.agent.kubelet.local_volumes.origin import Origin
from edgekube.agent.kubelet.local_volumes.space_guard import SpaceGuard
from edgekube.api.edge.local_volumes import BackupAttempt, LocalVolume, StandbyCopy


class VolumeHandle(Protocol):
    """One volume on this node, as a feature uses it."""

    @property
    def volume(self) -> LocalVolume:
        """The newest version of the object. Of the status, a node receives only `siblings`."""

    @property
    def directory(self) -> Path:
        """The directory that pods use on the primary."""

    @property
    def private_dir(self) -> Path:
        """A directory on the same file system that no pod can reach. It is deleted with the volume."""

    @property
    def image(self) -> Path:
        """The disk image that is mounted at `directory`, if `has_snapshots` is true."""

    @property
    def has_snapshots(self) -> bool:
        """Whether the primary's data is in a disk image. The tasks are restarted when this changes."""

    @property
    def origin(self) -> Origin | None:
        """The origin of a primary's data."""

    @property
    def is_converting(self) -> bool:
        """Whether the volume is about to get a disk image, and nothing has prevented that so far."""

    @property
    def standbys(self) -> tuple[StandbyCopy, ...]:
        """The copies that were last passed to `report_standbys`."""

    @property
    def space(self) -> SpaceGuard:
        """Stops work whose disk space the pods need."""

    def changes(self) -> AbstractContextManager[asyncio.Event]:
        """Provide an event that is set when the object or its pods change. The caller clears it."""

    def siblings(self) -> Sequence["VolumeHandle"]:
        """Return the other volumes of this volume's pods, and theirs, of which this node is the primary."""

    def must_keep_copy_on(self, node: str) -> bool:
        """Return whether another volume may continue with its copy on a node, which this one must match."""

    def running_pods(self) -> Mapping[str, str]:
        """Return the cgroup of each pod that uses the volume and may have a running container, by pod UID.

        A cgroup is a path below the cgroup mount, or "" if the agent manages no cgroups. An empty result
        during a handover is final, because no container starts.
        """

    async def verify(self) -> None:
        """Check that `directory` still holds the volume's data. Call this before a copy counts as complete.

        Raises:
            VolumeError: The data is missing, for example because its disk was unmounted.
        """

    def request_check(self) -> None:
        """Make the worker inspect the disk and report its state."""

    def report_standbys(self, standbys: tuple[StandbyCopy, ...]) -> None:
        """Report the primary's copies. Their times refer to this node's wall clock."""

    def confirm_copy(self, node: str, data_at: float) -> None:
        """Report that a standby has the data of the moment `data_at` on the event loop's clock."""

    def report_backup(self, attempt: BackupAttempt | None) -> None:
        """Report the primary's last attempt to take a backup, or None if the server has recorded it."""

    def report_images(self, error: str) -> None:
        """Report why this standby node lacks the images of the volume's pods, or "" if nothing is wrong."""

    def report_copy(self, *, is_complete: bool, message: str = "") -> None:
        """Report whether this standby node has a complete copy, and why it cannot receive one."""


class PromiseRequester(Protocol):
    """Requests the promise of a standby node not to take over a volume."""

    async def __call__(self, volume: LocalVolume, node: str, *, boot_id: str) -> None:
        """Return when the node has recorded the promise. Otherwise, raise EdgekubeError or OSError."""


PrepareData = Callable[[VolumeHandle, Path], Awaitable[Path]]
"""Prepares the data that `spec.source` names, and returns its directory or its disk image.

The result is in the empty scratch directory of the second argument, or below `private_dir`. The worker syncs
it, and moves it into place. After an EdgekubeError or OSError, the worker reports the message and retries.
"""


@dataclass(frozen=True, slots=True, kw_only=True)
class VolumeTask:
    """Work that runs for each volume in which this node has a certain role.

    On a primary, the task runs only while the data is present. The worker cancels the task and waits for it
    when the role or the epoch changes, before it moves any data. A task that ends is started again.
    """

    name: str
    role: str
    run: Callable[[VolumeHandle], Coroutine[Any, Any, None]]
    is_needed: Callable[[LocalVolume], bool] = lambda _volume: True
    """The task runs only while this returns True, so `run` can import its modules on first use."""


@dataclass(frozen=True, slots=True, kw_only=True)
class VolumeFeatures:
    """The features that the agent adds to the workers."""

    tasks: tuple[VolumeTask, ...] = ()
    sources: Mapping[str, PrepareData] = field(default_factory=dict)
    """The functions for the source types Standby and Backup."""
    measure_backup: Callable[[VolumeHandle], Coroutine[Any, Any, int]] | None = None
    """Returns the bytes that the source Backup will write, or 0 if they are unknown."""
    images: Callable[[], DiskImages] | None = None
    """Returns the implementation of disk images. Without it, all volumes are plain directories."""
    request_promise: PromiseRequester | None = None
