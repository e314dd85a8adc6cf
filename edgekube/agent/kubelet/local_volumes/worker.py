"""Runs the control loop of one volume, for one role in one epoch."""

import asyncio
import logging
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from edgekube.agent.kubelet.local_volumes.base import VolumeFeatures
from edgekube.agent.kubelet.local_volumes.disk import DiskState
from edgekube.agent.kubelet.local_volumes.handle import NodeVolume
from edgekube.agent.kubelet.local_volumes.offline_start import Boot, OfflineStart
from edgekube.agent.kubelet.local_volumes.origin import Origin
from edgekube.agent.kubelet.local_volumes.plan import (
    Outcome,
    Step,
    has_obsolete_copies,
    new_origin,
    plan,
    refusal,
    size_to_report,
)
from edgekube.agent.kubelet.local_volumes.set_aside import SetAsideData
from edgekube.agent.kubelet.local_volumes.standby import space
from edgekube.agent.kubelet.local_volumes.standby.promises import binding_promise
from edgekube.agent.kubelet.local_volumes.users import VolumeUsers
from edgekube.agent.kubelet.volumes.base import DISK_TIMEOUT_SECONDS, VolumeError
from edgekube.agent.kubelet.volumes.ownership import apply_fs_group
from edgekube.api.edge.local_volumes import LocalVolume, placement_of
from edgekube.lib.aio import DaemonThreads, Loop, Signal, run_until_event, wait_for_event
from edgekube.lib.backoff import Backoff
from edgekube.lib.errors import EdgekubeError
from edgekube.lib.fair_queue import FairQueue
from edgekube.lib.filesystem.disk_usage import disk_usage
from edgekube.lib.supervisor import Component, LoopGroup, current_problems

if TYPE_CHECKING:
    from edgekube.agent.kubelet.local_volumes.disk_images.conversion import Conversion

log = logging.getLogger(__name__)

CHECK_SECONDS = 60.0
RECOVERY_CHECK_SECONDS = 5.0
"""The interval between checks while the data is unavailable, for example until its disk is mounted."""
MAX_CONSECUTIVE_STEPS = 8


class VolumeWorker:
    """Brings a volume's directories to the state that the node's role requires, and runs the features.

    Args:
        is_handed_over: Whether the previous worker has handed all data over to the new primary.
    """

    def __init__(
        self,
        handle: NodeVolume,
        *,
        users: VolumeUsers,
        features: VolumeFeatures,
        boot: Boot,
        conversion_retries: FairQueue,
        is_handed_over: bool,
    ) -> None:
        self.handle = handle
        self.has_inspected = False
        """Whether the first check of the disk has ended, so that the tasks run if they can."""
        self._users = users
        self._features = features
        self._offline_start = OfflineStart(handle, boot, request=features.request_promise)
        self._received = handle.volume
        self._promise = ""
        self._is_handed_over = is_handed_over
        self._outcome = Outcome("Pending")
        self._set_aside = SetAsideData(handle)
        self._last_refusal: str | None = None
        self._tasks: dict[str, asyncio.Task[None]] = {}
        self._conversion: Conversion | None = None
        self._conversion_retries = conversion_retries
        self._superseded = asyncio.Event()
        self._interrupted = asyncio.Event()
        """Cancels a slow step that the spec may no longer require."""
        self._is_checking = False
        self._checked = Signal()
        self._backoff = Backoff[str](first=2.0, limit=300.0)

    def update(self, volume: LocalVolume | None) -> None:
        """Apply a new version of the object. `run` returns if the node's role or the epoch has changed."""
        handle = self.handle
        old = handle.volume
        if (
            volume is None
            or (volume.metadata.uid, volume.spec.epoch) != (old.metadata.uid, old.spec.epoch)
            or placement_of(volume, handle.placement.node) != handle.placement
        ):
            self._superseded.set()
            self._interrupted.set()
        else:
            if (volume.spec.source, volume.spec.handover) != (old.spec.source, old.spec.handover):
                self._interrupted.set()
            self._received = volume
            handle.volume = self._offline_start.in_effect(volume)
            handle.notify()
        handle.needs_check.set()

    async def check(self) -> None:
        """Inspect the disk again, and wait for the result. A failed step keeps its back-off."""
        if self._outcome.is_active:
            self.handle.needs_check.set()
        await self._checked.until(
            lambda: self._superseded.is_set() or not (self._is_checking or self.handle.needs_check.is_set())
        )

    def refusal(self) -> str:
        """Return why no container may start with this primary's data, or "" if containers may start."""
        volume = self.handle.volume
        if self._outcome.is_active and (unconfirmed := self._offline_start.refusal()):
            return unconfirmed
        if volume.spec.handover:
            return "the volume is moving to another node"
        if self._outcome.is_active and self.handle.missed_restores():
            return "only some of the pod's volumes were restored. If this lasts, run `edgekube volume list`"
        return refusal(volume, Outcome("Pending") if self._superseded.is_set() else self._outcome)

    async def run(self) -> None:
        """Reconcile the volume until the node's role or the epoch changes."""
        try:
            await self._reconcile_until_superseded()
        finally:
            # No container may start until the next run has inspected the disk.
            self._outcome = Outcome("Pending")
            self._last_refusal = None
            self._tasks.clear()
            self._offline_start.clear_problems()

    async def _reconcile_until_superseded(self) -> None:
        async with LoopGroup() as group:
            while not self._superseded.is_set():
                self.handle.needs_check.clear()
                self._interrupted.clear()
                self._is_checking = True
                self.handle.volume = self._offline_start.in_effect(self._received)
                delay = await self._reconcile_with_backoff(group)
                self._is_checking = False
                self.has_inspected = True
                self._checked.notify()
                if (current := self.refusal()) != self._last_refusal:
                    self._last_refusal = current
                    self._users.retry(self.handle.volume)
                await wait_for_event(self.handle.needs_check, delay)
            self._checked.notify()
            await group.stop(*self._tasks.values())

    async def _reconcile_with_backoff(self, group: LoopGroup) -> float:
        """Reconcile the volume once, and return the seconds until the next check."""
        try:
            await self._reconcile(group)
        except (EdgekubeError, OSError) as error:
            has_lost_data = self.handle.placement.role == "Primary" and not self.handle.volume.spec.source
            self._set_outcome(Outcome("Missing" if has_lost_data else "Pending", str(error)))
            await self._update_tasks(group)
            with suppress(EdgekubeError, OSError):  # The volume must be able to leave a failed disk.
                await self._release()
            return self._backoff.next("volume")
        self._backoff.forget("volume")
        is_waiting = self._outcome.message and not self._outcome.is_active
        return RECOVERY_CHECK_SECONDS if is_waiting else CHECK_SECONDS

    async def _reconcile(self, group: LoopGroup) -> None:
        handle = self.handle
        read_promise = partial(binding_promise, handle.private_dir, handle.volume.spec.released_promises)
        self._promise = await handle.on_disk(read_promise, timeout_seconds=DISK_TIMEOUT_SECONDS)
        for _ in range(MAX_CONSECUTIVE_STEPS):
            state = await handle.inspect()
            if self._interrupted.is_set():
                return
            step = plan(handle.volume.spec, handle.placement, disk=state, has_promised=bool(self._promise))
            if isinstance(step, Outcome) and step.is_active and self._is_conversion_prepared():
                step = Step.CONVERT
            if isinstance(step, Outcome):
                self._set_outcome(step, state)
                break
            if step is Step.MOUNT and self._outcome.is_active:
                self._report_failed_image()
            if step is not Step.ADOPT:
                self._outcome = Outcome("Pending", self._outcome.message)
                await self._update_tasks(group)
                await self._perform(step, state)
                self._last_refusal = None
            elif not await self._adopt(state):
                break
        else:
            raise VolumeError(f"the disk does not keep the changes to {handle.private_dir}")
        await self._update_tasks(group)
        await self._release()
        await self._offline_start.reconcile_marks()
        await self._set_aside.reconcile(state)
        if has_obsolete_copies(handle.volume.spec, handle.placement, disk=state):
            await self._discard_copies()
        await self._clean_up_conversion(state)

    def _report_failed_image(self) -> None:
        spec = self.handle.volume.spec
        current_problems().repaired(
            "VolumeRemounted",
            f"The disk image of the claim {spec.claim_namespace}/{spec.claim_name} has failed, for example "
            "on a full disk. Its pods restart, and writes that were not synced may be lost.",
        )

    async def _clean_up_conversion(self, state: DiskState) -> None:
        handle = self.handle
        if state.has_new_image and self._outcome.is_active and "conversion" not in self._tasks:
            with suppress(VolumeError):
                await handle.on_disk(handle.disk.remove_new_image)
        if state.has_failed_conversion and not handle.has_consent:
            with suppress(VolumeError):
                await handle.on_disk(handle.disk.failed_conversion.unlink)
        if self._conversion and not handle.has_consent:
            self._conversion.forget_failure()

    async def _discard_copies(self) -> None:
        """Delete the copies on a primary. A failure must not make its data count as missing."""
        try:
            await self.handle.on_disk(self.handle.disk.discard_copies)
        except VolumeError as error:
            log.warning("cannot delete the obsolete standby copies of a volume: %s", error)
        else:
            self.handle.report(has_copy=False)

    async def _release(self) -> None:
        """Stop the pods if the volume is leaving this node or has left it, and confirm that to the server."""
        handle = self.handle
        handover = handle.volume.spec.handover
        if handover or handle.placement.role != "Primary":
            await self._stop_users()
        if handle.placement.role == "Primary" and not self._interrupted.is_set():
            handle.report(handover=handover)

    async def _adopt(self, state: DiskState) -> bool:
        """Write the identity, and return False if that failed. A full disk must not stop the pods."""
        handle = self.handle
        epoch = handle.volume.spec.epoch
        source = handle.volume.spec.source
        origin = Origin(epoch=epoch) if source and source.skips_restore else None
        try:
            await handle.on_disk(partial(handle.disk.adopt, max(epoch, state.epoch), origin))
        except VolumeError as error:
            outcome = Outcome("Ready" if state.holds(epoch) else "Pending", str(error), is_active=True)
            self._set_outcome(outcome, state)
            return False
        return True

    async def _perform(self, step: Step, state: DiskState) -> None:  # noqa: C901 - one case for each step
        """Perform a step. A change to the disk is never canceled, because its thread would continue."""
        handle = self.handle
        disk = handle.disk
        if step is Step.INSTALL:
            await self._require_room_for_backup()
        await self._stop_users()
        if self._interrupted.is_set():
            return
        match step:
            case Step.MOUNT:
                await self._mount()
            case Step.CONVERT if self._conversion:
                await run_until_event(self._interrupted, self._conversion.finish())
            case Step.INSTALL:
                await self._install(new_origin(handle.volume.spec, state))
            case Step.FINISH_INSTALL if state.identity:
                await handle.on_disk(partial(disk.finish_install, state.identity))
            case Step.CANCEL_INSTALL if state.identity:
                await handle.on_disk(partial(disk.cancel_install, state.identity))
            case Step.TAKE_BACK if state.identity:
                await handle.on_disk(partial(disk.take_back, state.identity))
            case Step.SET_ASIDE:
                work = partial(disk.set_aside, state.epoch, is_handed_over=self._is_handed_over)
                await handle.on_disk(work)
                log.info("moved the data of a former primary into %s", disk.private_dir)
            case Step.CREATE_PRIVATE_DIR:
                await handle.on_disk(disk.create_private_dir)
            case Step.DELETE:
                await handle.on_disk(disk.delete)
                log.info("deleted this node's data of the volume %s", handle.volume.metadata.name)

    async def _require_room_for_backup(self) -> None:
        """Refuse a restore that cannot fit, while the pods still run."""
        handle = self.handle
        source = handle.volume.spec.source
        if source is None or source.type != "Backup" or self._features.measure_backup is None:
            return
        size_bytes, _ = await run_until_event(self._interrupted, self._features.measure_backup(handle))
        if size_bytes:
            await handle.on_disk(handle.disk.create_private_dir)
            await handle.on_disk(handle.disk.remove_scratch)
            await handle.space.reserve.require(size_bytes)

    async def _mount(self) -> None:
        try:
            await self.handle.on_disk(self.handle.disk.mount)
        except EdgekubeError as error:
            text = f"cannot mount {self.handle.image}. If its disk is full, free some space: {error}"
            raise VolumeError(text) from error

    async def _stop_users(self) -> None:
        had_users = bool(self.handle.running_pods())
        await run_until_event(self._interrupted, self._users.stop(self.handle.volume))
        if had_users:
            self.handle.notify()

    async def _install(self, origin: Origin) -> None:
        handle = self.handle
        spec = handle.volume.spec
        needs_image = spec.is_protected and not (spec.source and spec.source.type == "Standby")
        scratch = await handle.on_disk(partial(handle.disk.new_scratch, is_protected=needs_image))
        try:
            data, _ = await run_until_event(self._interrupted, self._prepare(scratch))
            if data is not None:
                await self._apply_fs_groups(data)
        except (EdgekubeError, OSError):
            await handle.on_disk(handle.disk.remove_scratch)
            raise
        if data is None or self._interrupted.is_set():
            await handle.on_disk(handle.disk.remove_scratch)
        else:
            await handle.on_disk(partial(handle.disk.begin_install, data, spec.epoch, origin=origin))

    async def _apply_fs_groups(self, data: Path) -> None:
        """Apply the fsGroup of the stopped pods, which do that themselves only before their first start."""
        source = self.handle.volume.spec.source
        if source is not None and source.type != "Standby":
            for group in self.handle.fs_groups():
                await self.handle.on_disk(partial(apply_fs_group, data, group, policy="OnRootMismatch"))

    async def _prepare(self, scratch: Path) -> Path:
        source = self.handle.volume.spec.source
        if source is None or source.type == "Empty":
            return scratch
        if source.type == "Import":
            from edgekube.agent.kubelet.local_volumes import archives  # noqa: PLC0415 - rarely used

            return await self._download(archives.import_archive, scratch)
        if source.type not in self._features.sources:
            raise VolumeError(f"this node does not support the source {source.type}")
        prepare = self._features.sources[source.type]
        return await (
            prepare(self.handle, scratch) if source.type == "Standby" else self._download(prepare, scratch)
        )

    async def _download(self, prepare: Callable[[NodeVolume, Path], Awaitable[Path]], scratch: Path) -> Path:
        write = partial(space.while_syncing, scratch, partial(prepare, self.handle, scratch))
        return await self.handle.space.unless_short(
            partial(self.handle.space.reserve.keep_during, write, expected_bytes=0)
        )

    def _set_outcome(self, outcome: Outcome, state: DiskState | None = None) -> None:
        handle = self.handle
        if outcome.message and outcome.message != self._outcome.message:
            log.warning("volume %s: %s", handle.volume.metadata.name, outcome.message)
        missed = handle.missed_restores() if outcome.is_active else ()
        backups = (each.backup for each in missed if each.volume == handle.volume.metadata.name)
        fields: dict[str, object] = {"promise": self._promise, "missed_backup": next(backups, "")}
        # While a standby is active, its feature reports the state.
        if outcome != self._outcome or not outcome.is_active:
            fields |= {"state": outcome.state, "message": outcome.message}
        if state is not None:
            fields |= {"set_aside_paths": state.set_aside_paths, "has_copy": state.has_copy}
            fields["has_snapshots"] = state.has_image
            if handle.placement.role == "Primary" or state.has_directory:
                fields["epoch"] = max(handle.volume.spec.epoch, state.epoch)
        self._outcome = outcome
        handle.report(**fields)
        if (needs_consent := outcome.is_active and handle.needs_consent) != handle.status.needs_consent:
            handle.report(needs_consent=needs_consent, disk_image_error="")

    async def _update_tasks(self, group: LoopGroup) -> None:
        handle = self.handle
        needed: dict[str, Loop] = {}
        if self._outcome.is_active and self._offline_start.is_needed:
            needed["offline-start"] = self._offline_start.run
        # Copies and backups must not preserve volumes that are from different moments.
        if self._outcome.is_active and not (self._offline_start.refusal() or handle.missed_restores()):
            for task in self._features.tasks:
                if task.role == handle.placement.role and task.is_needed(handle.volume):
                    needed[task.name] = partial(task.run, handle)
            if handle.placement.role == "Primary":
                needed["volume-size"] = self._measure_size
            needed |= self._image_tasks()
        await group.stop(*(self._tasks.pop(name) for name in self._tasks.keys() - needed.keys()))
        for name in needed.keys() - self._tasks.keys():
            self._tasks[name] = group.start(Component(name, needed[name]))

    def _may_convert(self) -> bool:
        return self.handle.needs_conversion and not self.handle.needs_consent

    def _is_conversion_prepared(self) -> bool:
        return self._conversion is not None and self._conversion.is_prepared and self._may_convert()

    def _image_tasks(self) -> dict[str, Loop]:
        handle = self.handle
        has_image = handle.has_snapshots or handle.placement.role == "Standby"
        if self._features.images is None or not (has_image or self._may_convert()):
            return {}
        from edgekube.agent.kubelet.local_volumes.disk_images import (  # noqa: PLC0415 - only for protected volumes
            conversion,
            maintenance,
        )

        if has_image:
            return {"disk-image": maintenance.Maintenance(handle, self._features.images()).run}
        self._conversion = self._conversion or conversion.Conversion(
            handle, self._features.images(), retries=self._conversion_retries
        )
        return {"conversion": self._conversion.run}

    async def _measure_size(self) -> None:
        """Report the size of the data at growing intervals, because measuring it reads every inode."""
        handle = self.handle
        intervals = Backoff[str](first=15.0, limit=1800.0)
        threads = DaemonThreads(limit=1)
        while True:
            with suppress(OSError):
                measured = await threads.run(
                    "size", partial(disk_usage, handle.directory), timeout_seconds=None
                )
                check = partial(handle.space.reserve.refusal, measured.size)
                has_room = handle.has_snapshots or not await threads.run("size", check, timeout_seconds=None)
                handle.report(
                    used_bytes=size_to_report(handle.status.used_bytes, measured.size),
                    lacks_room_for_image=not has_room,
                )
            await asyncio.sleep(intervals.next("size"))
