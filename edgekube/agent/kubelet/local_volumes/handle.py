"""Holds the state of one volume that its worker and its features share, and reports it to the server."""

import asyncio
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any, TypeVar

import msgspec

from edgekube.agent.kubelet.local_volumes.disk import DiskState, VolumeDisk
from edgekube.agent.kubelet.local_volumes.disk_images.base import DiskImages
from edgekube.agent.kubelet.local_volumes.origin import Origin
from edgekube.agent.kubelet.local_volumes.plan import missed_restores, needs_conversion
from edgekube.agent.kubelet.local_volumes.space_guard import SpaceGuard
from edgekube.agent.kubelet.local_volumes.users import VolumeUsers
from edgekube.agent.kubelet.volumes.base import DISK_TIMEOUT_SECONDS, VolumeError, on_disk
from edgekube.api.edge.copy_evidence import copy_id
from edgekube.api.edge.local_volumes import (
    BackupAttempt,
    LocalVolume,
    RestoredSibling,
    StandbyCopy,
    VolumeNodeStatus,
    VolumePlacement,
)
from edgekube.lib.aio import DaemonThreads
from edgekube.protocol.base import Stream
from edgekube.protocol.wire import LocalVolumeReport

T = TypeVar("T")


class NodeVolume:
    """Implements `VolumeHandle` for one role in one epoch, so that no report outlives either."""

    def __init__(
        self,
        volume: LocalVolume,
        placement: VolumePlacement,
        *,
        users: VolumeUsers,
        send: Callable[[LocalVolumeReport], None],
        confirm_copy: Callable[[int, float], None],
        images: Callable[[], DiskImages] | None = None,
        neighbors: Callable[[], Iterable["NodeVolume"]] = tuple,
        eviction_bytes: Callable[[int], int] = lambda _disk_bytes: 0,
    ) -> None:
        self.volume = volume
        self.placement = placement
        self.disk = VolumeDisk(volume.metadata.name, Path(placement.path), images=images)
        self.directory = self.disk.directory
        self.private_dir = self.disk.private_dir
        self.image = self.disk.image
        self.space = SpaceGuard(self.private_dir, placement.node, eviction_bytes=eviction_bytes)
        self.status = VolumeNodeStatus(node=placement.node, epoch=volume.spec.epoch)
        self.needs_check = asyncio.Event()
        """Wakes the worker."""
        self.upload: asyncio.Future[tuple[Stream, asyncio.Event]] | None = None
        """While an import waits, this takes the client's stream, and an event to set after its use."""
        self.needs_first_pass = True
        """Whether the first pass of a conversion has neither succeeded nor failed yet."""
        self.origin: Origin | None = None
        """The origin of a primary's data at the last inspection."""
        self._users = users
        self._send = send
        self._confirm_copy = confirm_copy
        self._neighbors = neighbors
        self._last_pods: frozenset[str] = frozenset()
        self._threads = DaemonThreads(limit=1)
        self._listeners: set[asyncio.Event] = set()

    @property
    def final_copy_holders(self) -> set[str]:
        """The nodes that have received a copy during a move, after the last pod had stopped."""
        handover = self.volume.spec.handover if self.volume.spec.transition else ""
        return {each.node for each in self.status.standbys if handover and each.handover == handover}

    @property
    def standbys(self) -> tuple[StandbyCopy, ...]:
        """The copies that were last passed to `report_standbys`."""
        return self.status.standbys

    @property
    def has_snapshots(self) -> bool:
        """Whether the primary's data is in a disk image."""
        return self.status.has_snapshots

    @property
    def is_converting(self) -> bool:
        """Whether the volume is about to get a disk image, and nothing has prevented that so far."""
        is_prevented = self.status.disk_image_error or self.status.message or self.needs_consent
        return self.needs_conversion and not is_prevented

    @property
    def needs_conversion(self) -> bool:
        """Whether this node is the primary, and must move the data into a disk image."""
        is_needed = needs_conversion(self.volume.spec, has_image=self.has_snapshots)
        return is_needed and self.placement.role == "Primary" and self.status.state != "Missing"

    @property
    def needs_consent(self) -> bool:
        """Whether a conversion would stop or delay an app, and the owner has not allowed that."""
        return self.needs_conversion and self._users.has_permanent_pod(self.volume) and not self.has_consent

    @property
    def has_consent(self) -> bool:
        """Whether the owner has allowed a conversion to stop the pods."""
        return any(each.volume.spec.allows_conversion for each in (self, *self.siblings()))

    def siblings(self) -> list["NodeVolume"]:
        """Return the volumes that are connected to this one through present, previous or future pods."""
        pods = {each: each.last_pods() for each in self._neighbors() if each.placement.role == "Primary"}
        group = [self, *(each for each in pods if each.volume.metadata.name in self.volume.status.siblings)]
        for member in group:
            shared = pods.get(member, frozenset())
            group.extend([each for each in pods if each not in group and shared & pods[each]])
        return group[1:]

    def missed_restores(self) -> list[RestoredSibling]:
        """Return the restores without which this volume and its siblings are from different moments."""
        origins = {
            each.volume.metadata.name: each.origin
            for each in self._neighbors()
            if each.origin and not each.volume.spec.retention
        }
        return missed_restores(self.volume.metadata.name, origins)

    def _set_origin(self, origin: Origin | None) -> None:
        if self.placement.role == "Primary" and origin != self.origin:
            self.origin = origin
            for each in self._neighbors():
                if each is not self and each.status.state == "Ready":
                    each.request_check()

    def must_keep_copy_on(self, node: str) -> bool:
        """Return whether another volume may continue with its copy on a node, which this one must match."""
        siblings = self.volume.status.siblings
        if any(
            each.volume.spec.review for each in self._neighbors() if each.volume.metadata.name in siblings
        ):
            return True
        # Compare namespaces, because a volume that has left this node may no longer have pods.
        return any(
            spec.transition and (spec.transition.action, spec.transition.to_node) == ("UseStandby", node)
            for spec in (each.volume.spec for each in self._neighbors())
            if spec.claim_namespace == self.volume.spec.claim_namespace
        )

    def last_pods(self) -> frozenset[str]:
        """Return the UIDs of the volume's pods, or those of its previous pods while it has none."""
        self._last_pods = self._users.pod_uids(self.volume) or self._last_pods
        return self._last_pods

    @contextmanager
    def changes(self) -> Iterator[asyncio.Event]:
        """Provide an event that `notify` sets."""
        event = asyncio.Event()
        self._listeners.add(event)
        try:
            yield event
        finally:
            self._listeners.remove(event)

    def notify(self) -> None:
        """Wake the features, because the object or its pods have changed."""
        for event in self._listeners:
            event.set()

    def request_check(self) -> None:
        """Wake the worker."""
        self.needs_check.set()

    def uninterruptible_pods(self) -> list[str]:
        """Return the names of the running pods that might not start again if they were stopped."""
        return self._users.uninterruptible(self.volume)

    def fs_groups(self) -> set[int]:
        """Return the fsGroup of each pod that uses the volume and has one."""
        return self._users.fs_groups(self.volume)

    def running_pods(self) -> Mapping[str, str]:
        """Return the cgroups of the pods that may be writing to the volume, by pod UID."""
        return self._users.running(self.volume)

    async def on_disk(self, work: Callable[[], T], *, timeout_seconds: float | None = None) -> T:
        """Run a blocking operation on the volume's disk. Raise VolumeError if it fails."""
        try:
            return await on_disk(self._threads, self.directory, work, timeout_seconds=timeout_seconds)
        except OSError as error:
            raise VolumeError(f"cannot use {self.directory}: {error.strerror or error}") from error

    async def inspect(self) -> DiskState:
        """Return the state of the volume's directories. Raise VolumeError if they cannot be read."""
        state = await self.on_disk(self.disk.inspect, timeout_seconds=DISK_TIMEOUT_SECONDS)
        self._set_origin(state.origin)
        return state

    async def verify(self) -> None:
        """Raise VolumeError unless the volume's directory holds the data of the current epoch."""
        # A canceled call counts as hanging, so this call does not share the worker's threads.
        try:
            state = await on_disk(DaemonThreads(limit=1), self.directory, self.disk.inspect)
        except OSError:
            state = DiskState()
        if state.needs_mount:
            self.needs_check.set()
            raise VolumeError(f"the disk image {self.image} must be mounted again")
        if not state.holds(self.volume.spec.epoch):
            self.needs_check.set()
            raise VolumeError(f"the volume's data is missing from {self.directory}")

    def report_standbys(self, standbys: tuple[StandbyCopy, ...]) -> None:
        """Report the primary's copies."""
        self.report(standbys=standbys)

    def confirm_copy(self, node: str, data_at: float) -> None:
        """Report that a standby has the data of the moment `data_at` on the event loop's clock."""
        self._confirm_copy(copy_id(self.volume, node), data_at)

    def report_backup(self, attempt: BackupAttempt | None) -> None:
        """Report the primary's last attempt to take a backup."""
        self.report(backup=attempt)

    def report_images(self, error: str) -> None:
        """Report why this standby node lacks the images of the volume's pods, or "" if nothing is wrong."""
        self.report(image_error=error)

    def report_copy(self, *, is_complete: bool, message: str = "") -> None:
        """Report whether this standby node has a complete copy."""
        self.report(state="Ready" if is_complete else "Pending", message=message)
        self.needs_check.set()

    def report(self, **fields: Any) -> None:
        """Change fields of the node's status. The reporter does not send an unchanged status again."""
        self.status = msgspec.structs.replace(self.status, **fields)
        meta = self.volume.metadata
        raw = msgspec.json.encode(self.status)
        self._send(LocalVolumeReport(meta.name, meta.uid, self.placement.role, raw))
