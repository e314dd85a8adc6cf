"""Assembles the features of local volumes. Each is imported only when a volume first needs it."""

# ruff: noqa: PLC0415 - a node must not pay memory for features that it does not use

from functools import cached_property, partial
from pathlib import Path
from typing import TYPE_CHECKING

from edgekube.agent.kubelet.containers.freeze import Freezer
from edgekube.agent.kubelet.status.budget import BudgetMeter
from edgekube.agent.state.cluster_cache import ClusterCache
from edgekube.api.edge.local_volumes import LocalVolume
from edgekube.api.resource import Key
from edgekube.config.paths import DISK_IMAGE_MOUNTS, AgentPaths
from edgekube.host.runtime.base import ClusterServers
from edgekube.lib.aio import finish_in_thread

if TYPE_CHECKING:
    from edgekube.agent.kubelet.local_volumes.backups.service import BackupService
    from edgekube.agent.kubelet.local_volumes.base import VolumeFeatures, VolumeHandle
    from edgekube.agent.kubelet.local_volumes.disk_images.capture import Snapshotter
    from edgekube.agent.kubelet.local_volumes.standby.peers import Peers
    from edgekube.agent.kubelet.local_volumes.standby.promise_requests import PromiseRequests
    from edgekube.agent.kubelet.local_volumes.standby.receiver import Receiver
    from edgekube.agent.kubelet.local_volumes.standby.schedule import CopyScheduler


def volume_features(
    freezer: Freezer, budget: BudgetMeter, *, cache: ClusterCache, paths: AgentPaths, servers: ClusterServers
) -> "VolumeFeatures":
    """Return the tasks and the data sources for the workers of this node's volumes."""
    from edgekube.agent.kubelet.local_volumes.base import VolumeFeatures, VolumeTask

    snapshots = _Snapshots(freezer)
    copies = _StandbyCopies(cache, paths, snapshots=snapshots)
    backups = _Backups(servers, budget, snapshots=snapshots)
    return VolumeFeatures(
        tasks=(
            VolumeTask(name="send-copies", role="Primary", run=copies.send, is_needed=_has_standby),
            VolumeTask(name="receive-copies", role="Standby", run=copies.receive),
            VolumeTask(name="back-up", role="Primary", run=backups.take, is_needed=_has_backup_request),
        ),
        sources={"Standby": copies.promote, "Backup": backups.restore},
        measure_backup=backups.measure,
        images=lambda: snapshots.snapshotter.images,
        request_promise=copies.request_promise,
    )


def _has_standby(volume: LocalVolume) -> bool:
    return any(each.role == "Standby" for each in volume.spec.placements)


def _has_backup_request(volume: LocalVolume) -> bool:
    return bool(volume.spec.backup_request)


class _Snapshots:
    def __init__(self, freezer: Freezer) -> None:
        self._freezer = freezer

    @cached_property
    def snapshotter(self) -> "Snapshotter":
        from edgekube.agent.kubelet.local_volumes.disk_images.btrfs import BtrfsImages
        from edgekube.agent.kubelet.local_volumes.disk_images.capture import Snapshotter

        return Snapshotter(BtrfsImages(DISK_IMAGE_MOUNTS), self._freezer)


class _Backups:
    def __init__(self, servers: ClusterServers, budget: BudgetMeter, *, snapshots: _Snapshots) -> None:
        self._servers = servers
        self._budget = budget
        self._snapshots = snapshots

    async def take(self, handle: "VolumeHandle") -> None:
        await self._service.follow_requests(handle)

    async def measure(self, handle: "VolumeHandle") -> int:
        return await self._service.measure(handle)

    async def restore(self, handle: "VolumeHandle", scratch: Path) -> Path:
        return await self._service.restore(handle, scratch)

    @cached_property
    def _service(self) -> "BackupService":
        from edgekube.agent.kubelet.local_volumes.backups.gateway import open_repository
        from edgekube.agent.kubelet.local_volumes.backups.service import BackupService

        return BackupService(
            partial(open_repository, self._servers),
            snapshotter=self._snapshots.snapshotter,
            budget_obstacle=lambda: self._budget.status.pulls_wait,
        )


class _StandbyCopies:
    def __init__(self, cache: ClusterCache, paths: AgentPaths, *, snapshots: _Snapshots) -> None:
        self._cache = cache
        self._paths = paths
        self._snapshots = snapshots

    async def send(self, handle: "VolumeHandle") -> None:
        await self._scheduler.run(handle)

    async def receive(self, handle: "VolumeHandle") -> None:
        await self._receiver.run(handle)

    async def promote(self, handle: "VolumeHandle", _scratch: Path) -> Path:
        from edgekube.agent.kubelet.local_volumes.standby.intake import Intake

        return await finish_in_thread(Intake(handle, self._snapshots.snapshotter.images).promote)

    async def request_promise(self, volume: LocalVolume, node: str, *, boot_id: str) -> None:
        await self._promise_requests.send(volume, node, boot_id=boot_id)

    @cached_property
    def _promise_requests(self) -> "PromiseRequests":
        from edgekube.agent.kubelet.local_volumes.standby.promise_requests import PromiseRequests

        return PromiseRequests(self._peers())

    @cached_property
    def _scheduler(self) -> "CopyScheduler":
        from edgekube.agent.kubelet.local_volumes.standby.schedule import CopyScheduler

        return CopyScheduler(self._peers(), self._snapshots.snapshotter)

    @cached_property
    def _receiver(self) -> "Receiver":
        from edgekube.agent.kubelet.local_volumes.standby.receiver import Receiver

        return Receiver(self._peers(), self._snapshots.snapshotter.images)

    def _peers(self) -> "Peers":
        from edgekube.agent.kubelet.local_volumes.standby.peers import Peers

        return Peers(
            certificate=self._paths.broker_certificate,
            key=self._paths.key,
            find_node=lambda name: self._cache.nodes.get(Key("", name)),
        )
