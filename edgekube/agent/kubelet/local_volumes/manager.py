"""Runs a worker for each local-path volume of this node, and decides whether containers may use a volume."""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path

from edgekube.agent.kubelet.common.loops import LoopSet
from edgekube.agent.kubelet.local_volumes.base import VolumeFeatures
from edgekube.agent.kubelet.local_volumes.handle import NodeVolume
from edgekube.agent.kubelet.local_volumes.offline_start import Boot
from edgekube.agent.kubelet.local_volumes.users import VolumeUsers
from edgekube.agent.kubelet.local_volumes.worker import VolumeWorker
from edgekube.agent.kubelet.volumes.base import VolumeError
from edgekube.api.edge.local_volumes import LocalVolume, placement_of, primary_of
from edgekube.api.errors import ServiceUnavailable
from edgekube.api.resource import Key
from edgekube.client.control.object_cache import Lister
from edgekube.config.kubelet import KubeletConfig
from edgekube.lib.aio import Signal
from edgekube.lib.fair_queue import FairQueue
from edgekube.lib.filesystem.files import has_content, write_unsynced
from edgekube.lib.supervisor import Component, Restart, supervise
from edgekube.lib.tasks import time_limit
from edgekube.protocol.base import Stream, StreamRequest
from edgekube.protocol.wire import LocalVolumeReport

CHECK_TIMEOUT_SECONDS = 10.0
"""The time for which a pod waits for a volume's worker before it gets an event."""
EXCLUSIVE_CONVERSION_SECONDS = 3600.0
"""The longest time for which the retry of a conversion delays that of another namespace."""
SYNC_POLL_SECONDS = 1.0


class LocalVolumes:
    """Manages this node's local-path volumes, and implements `VolumeGuard`.

    Args:
        send: Queues a report for the server.
        is_in_sync: Returns whether the node currently has the server's newest objects.
        eviction_bytes: Returns the eviction threshold of the disk with a given size, or 0 if it has none.
    """

    def __init__(
        self,
        config: KubeletConfig,
        volumes: Lister[LocalVolume],
        *,
        users: VolumeUsers,
        features: VolumeFeatures,
        send: Callable[[LocalVolumeReport], None],
        confirm_copy: Callable[[int, float], None],
        is_in_sync: Callable[[], bool],
        eviction_bytes: Callable[[int], int],
        boot_id: str,
    ) -> None:
        self._node = config.node_name
        self._volumes = volumes
        self._users = users
        self._features = features
        self._send = send
        self._confirm_copy = confirm_copy
        self._is_in_sync = is_in_sync
        self._eviction_bytes = eviction_bytes
        self._boot_id = boot_id.encode()
        run_dir = config.run_dir or config.data_dir
        self._boot = Boot(id=boot_id, run_dir=run_dir, has_synchronized=lambda: self._has_synchronized)
        self._marker = run_dir / "synchronized-boot"
        self._has_synchronized = has_content(self._marker, self._boot_id)
        self._workers: dict[str, VolumeWorker] = {}
        self._changed = Signal()
        self._conversion_retries = FairQueue(exclusive_seconds=EXCLUSIVE_CONVERSION_SECONDS)
        self._loops = LoopSet[str]()
        volumes.subscribe(self._volume_changed)

    async def run(self) -> None:
        """Run the workers until the task is canceled."""
        await supervise(
            Component("synchronization", self._await_synchronization, restart=Restart.ON_FAILURE),
            Component("workers", self._loops.run),
        )

    def pods_changed(self) -> None:
        """Wake the features, because a container has started or stopped."""
        for worker in self._workers.values():
            worker.handle.notify()

    def request_space(self) -> bool:
        """Make the volumes free disk space. Return False when they have nothing more to give up."""
        started = {name for name, worker in self._workers.items() if worker.has_inspected}
        results = [worker.handle.space.request_release() for worker in self._workers.values()]
        return any(results) or any(
            each.spec.is_protected and placement_of(each, self._node) and each.metadata.name not in started
            for each in self._volumes
        )

    async def check(self, volume: LocalVolume) -> None:
        """Inspect a volume's disk, so that the result of `refusal` is current."""
        name = volume.metadata.name
        primary = primary_of(volume)
        if primary is None or primary.node != self._node:
            return
        worker = self._workers.get(name)
        # The worker's version lacks a handover that the owner has overridden.
        if (worker.handle.volume if worker else volume).spec.handover:
            return
        with suppress(TimeoutError):
            async with time_limit(CHECK_TIMEOUT_SECONDS):
                await self._changed.until(lambda: name in self._workers)
                await self._workers[name].check()

    def refusal(self, volume: LocalVolume, path: Path) -> str:
        """Return why no container may start with the volume at `path`, or "" if containers may start."""
        primary = primary_of(volume)
        if primary is None:
            return "the volume is being deleted"
        if primary.node != self._node:
            return f"the volume is now on the node {primary.node}. Delete this pod, so that it is replaced"
        worker = self._workers.get(volume.metadata.name)
        if worker is None or Path(primary.path) != path:
            return f"the volume is not yet available at {primary.path}"
        return worker.refusal()

    async def serve_archive(self, request: StreamRequest, stream: Stream) -> None:
        """Serve a stream of the kind VOLUME_ARCHIVE. Raise ServiceUnavailable if that fails."""
        from edgekube.agent.kubelet.local_volumes import archives  # noqa: PLC0415 - rarely used

        worker = self._workers.get(request.volume)
        if worker is None or worker.handle.placement.role != "Primary":
            raise ServiceUnavailable("the volume is not on this node")
        try:
            if request.uid:
                await archives.offer_archive(worker.handle, stream, request=request.uid)
            else:
                await archives.export_archive(worker.handle, stream)
        except (VolumeError, OSError) as error:
            raise ServiceUnavailable(str(error)) from error

    def _volume_changed(self, old: LocalVolume | None, new: LocalVolume | None) -> None:
        volume = new or old
        assert volume is not None
        name = volume.metadata.name
        if worker := self._workers.get(name):
            worker.update(new)
        if new is not None and name not in self._loops and placement_of(new, self._node):
            self._loops.start(name, partial(self._serve, name), name=name)

    async def _serve(self, name: str) -> None:
        """Run one worker after another for a volume, until the node has no role for it.

        A worker that has failed is used again, because it tracks the threads that may still change the disk.
        """
        holders: set[str] = set()
        while worker := self._workers.get(name) or self._new_worker(name, holders):
            self._workers[name] = worker
            self._changed.notify()
            await worker.run()
            del self._workers[name]
            holders = worker.handle.final_copy_holders

    def _new_worker(self, name: str, final_copy_holders: set[str]) -> VolumeWorker | None:
        volume = self._volumes.get(Key("", name))
        if volume is None or (own := placement_of(volume, self._node)) is None:
            return None
        handle = NodeVolume(
            volume,
            own,
            users=self._users,
            send=self._send,
            confirm_copy=self._confirm_copy,
            images=self._features.images,
            eviction_bytes=self._eviction_bytes,
            neighbors=lambda: [each.handle for each in self._workers.values()],
        )
        handle.needs_check.set()
        primary = primary_of(volume)
        return VolumeWorker(
            handle,
            users=self._users,
            features=self._features,
            boot=self._boot,
            conversion_retries=self._conversion_retries,
            is_handed_over=primary is not None and primary.node in final_copy_holders,
        )

    async def _await_synchronization(self) -> None:
        """Record the first synchronization of this boot in a file, which survives a restart of the agent."""
        if self._has_synchronized:
            return
        while not self._is_in_sync():  # noqa: ASYNC110 - runs only once after a boot
            await asyncio.sleep(SYNC_POLL_SECONDS)
        self._has_synchronized = True
        with suppress(OSError):
            write_unsynced(self._marker, self._boot_id)
        for worker in self._workers.values():
            worker.handle.needs_check.set()
