"""Follows the pods that have an update annotation, and drives their downloads and switches.

All decisions are made in `PodRollouts.sync`, which does not wait for anything. The kubelet calls it before a
new pod worker runs, so the wrong version of a pod never starts, not even directly after a boot.
"""

import asyncio
import logging
import math
from collections.abc import Awaitable, Callable, Iterator, Mapping
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path

from msgspec.structs import replace

from edgekube.agent.kubelet.admission.admitter import PodAdmission
from edgekube.agent.kubelet.common.container_labels import has_other_config
from edgekube.agent.kubelet.common.event_recorder import EventRecorder
from edgekube.agent.kubelet.common.loops import LoopSet
from edgekube.agent.kubelet.common.pod_spec import grace_of
from edgekube.agent.kubelet.containers.cache import ContainerCache
from edgekube.agent.kubelet.devices.manager import DeviceManager
from edgekube.agent.kubelet.images.handovers import Handover
from edgekube.agent.kubelet.images.manager import NodeImages
from edgekube.agent.kubelet.pod.start_checks import StartChecks
from edgekube.agent.kubelet.pod.state import TerminationReason, UpdateState
from edgekube.agent.kubelet.pod.worker import PodWorker
from edgekube.agent.kubelet.rollouts import switch
from edgekube.agent.kubelet.rollouts.connection import ConnectionChecks
from edgekube.agent.kubelet.rollouts.download import (
    DownloadRequest,
    ImageDownload,
    announced_images,
    own_images,
)
from edgekube.agent.kubelet.rollouts.plan import (
    ObservedSwitch,
    SwitchRecord,
    Trial,
    connection_obstacle,
    effective_phase,
    plan,
    plan_holds,
)
from edgekube.agent.kubelet.rollouts.records import SwitchRecords
from edgekube.agent.kubelet.rollouts.trial import TrialMeter, unready_cause
from edgekube.agent.state.cluster_cache import ClusterCache
from edgekube.api.edge.host_changes import failure_of
from edgekube.api.edge.image_pins import IMAGE_DIGESTS, PodImages, format_digests, pod_images_of
from edgekube.api.edge.pod_config import config_of, with_config
from edgekube.api.edge.pod_rollouts import (
    COMMITTED,
    DOWNLOAD_CAUSE,
    DOWNLOADED,
    OUTSIDE_WINDOW,
    POSTPONED,
    ROLLED_BACK,
    SWITCHED,
    TRIAL,
    UPDATE_DIGESTS,
    UPDATE_READY,
    WAITING,
    InPlaceUpdate,
    PodUpdate,
    Replacement,
    in_place_update_of,
    is_replaced_by,
    only_downloads,
    replacement_of,
    update_message,
    update_of,
)
from edgekube.api.resource import key_of
from edgekube.api.types import core_v1
from edgekube.lib.aio import wait_for_event
from edgekube.lib.clock import Clock, local_time
from edgekube.lib.supervisor import Component, supervise
from edgekube.protocol.wire import MAX_MESSAGE_LENGTH

log = logging.getLogger(__name__)

HOLDER = "switch"
TRIAL_CHECK_SECONDS = 1.0
IDLE_CHECK_SECONDS = 20.0
"""The interval at which maintenance windows are checked, and at which a failed write is repeated."""


@dataclass(slots=True)
class _AnnotatedPod:
    """A pod that takes part in an update, with its decoded annotations."""

    worker: PodWorker
    pod: core_v1.Pod
    """The pod as the server has sent it. During an in-place update, the worker may have other images."""
    update: PodUpdate | None = None
    request: switch.SwitchRequest | None = None
    images: PodImages = field(default_factory=PodImages)
    meter: TrialMeter = field(default_factory=TrialMeter)
    phase: str = ""
    """The phase of the switch that was last acted on."""
    ran_at: float = -math.inf
    """The monotonic time at which the new version was last on trial."""


@dataclass(slots=True)
class _Demands:
    """The downloads, stopped pods and timer that one pass over all pods requires."""

    downloads: set[tuple[str, DownloadRequest]] = field(default_factory=set)
    held: set[str] = field(default_factory=set)
    """The UIDs of the pods that must not run."""
    next_check: float | None = None

    def check_within(self, seconds: float) -> None:
        self.next_check = min(seconds, self.next_check or seconds)


class PodRollouts:
    """Downloads the next versions of this node's pods, runs them on trial, and goes back if they fail.

    Args:
        file: The file that stores the state of all switches.
        workers: A live view of the kubelet's pod workers, by pod UID.
        is_clock_trusted: Returns whether the wall clock is reliable enough to open a maintenance window.
        reaches_server: Returns whether the server responds to a request.
    """

    def __init__(  # noqa: PLR0913 - each argument is a separate dependency
        self,
        *,
        file: Path,
        cache: ClusterCache,
        workers: Mapping[str, PodWorker],
        containers: ContainerCache,
        images: NodeImages,
        devices: DeviceManager,
        admission: PodAdmission,
        checks: StartChecks,
        events: EventRecorder,
        boot_id: str,
        clock: Clock,
        is_clock_trusted: Callable[[], bool],
        reaches_server: Callable[[], Awaitable[bool]],
    ) -> None:
        self._records = SwitchRecords(file)
        self._cache = cache
        self._workers = workers
        self._containers = containers
        self._images = images
        self._devices = devices
        self._admission = admission
        self._checks = checks
        self._events = events
        self._boot_id = boot_id
        self._clock = clock
        self._is_clock_trusted = is_clock_trusted
        self._pods: dict[str, _AnnotatedPod] = {}
        self._downloads: dict[tuple[str, DownloadRequest], ImageDownload] = {}
        self._download_loops = LoopSet[tuple[str, DownloadRequest]]()
        self._wake = asyncio.Event()
        self._connection = ConnectionChecks(reaches_server, self.wake)

    def pod_changed(self, worker: PodWorker) -> None:
        """Act on a new version of a pod. Call this as soon as its worker has received the version."""
        pod = worker.pod
        uid = pod.metadata.uid
        update = update_of(pod)
        request = replacement_of(pod) or in_place_update_of(pod)
        images = pod_images_of(pod)
        entry = self._pods.get(uid)
        if entry is not None and entry.worker is worker:
            entry.pod = pod
            entry.update = update
            entry.request = request
            if images != entry.images:
                entry.images = images
                worker.retry_images()
        elif update or request or images.pins:
            self._pods[uid] = _AnnotatedPod(worker, pod, update, request, images)
        # Even a pod without annotations may be the predecessor of another pod.
        self.sync()
        self.wake()

    def wake(self) -> None:
        """Schedule a check of all updates, for example because the status of a pod has changed."""
        self._wake.set()

    def restart_downloads(self) -> None:
        """Cancel unfinished downloads and resume them, so that a changed download limit applies to them."""
        for key, download in tuple(self._downloads.items()):
            if not download.is_complete:
                self._download_loops.stop(key)
                del self._downloads[key]
        self.wake()

    def previous_versions(self) -> Iterator[core_v1.Pod]:
        """Yield the pods whose images are on trial, each with the IDs of the images to go back to."""
        for uid, record in self._records.current.items():
            if record.previous_images and record.phase != COMMITTED and uid in self._pods:
                ids = {
                    name: record.previous_image_ids.get(image, image)
                    for name, image in record.previous_images.items()
                }
                yield switch.with_images(self._pods[uid].pod, ids)

    async def run(self) -> None:
        """Advance all updates and save their state, until the task is canceled."""
        await supervise(
            Component("downloads", self._download_loops.run),
            Component("switches", self._keep_in_sync),
            Component("connection-checks", self._connection.run),
        )

    async def _keep_in_sync(self) -> None:
        while True:
            self._wake.clear()
            timeout = self.sync()
            self._records.keep_only({uid for uid, entry in self._pods.items() if entry.request})
            if await self._records.save():
                continue
            if self._records.write_error:
                timeout = min(self.sync() or IDLE_CHECK_SECONDS, IDLE_CHECK_SECONDS)
            await wait_for_event(self._wake, timeout)

    def sync(self) -> float | None:
        """Bring all downloads and pod workers in line with the annotations and the records.

        Returns:
            The seconds after which this must be repeated even if nothing changes, or None.
        """
        demands = _Demands()
        for uid, entry in tuple(self._pods.items()):
            with self._cache.errors.isolate(entry.pod, component="updates"):
                self._sync_pod(entry, demands)
            is_unused = not (entry.update or entry.request or entry.images.pins or entry.worker.state.update)
            if entry.worker.finished or is_unused:
                del self._pods[uid]
        for key in self._downloads.keys() - demands.downloads:
            self._download_loops.stop(key)
            del self._downloads[key]
        demands.held.update(uid for uid, worker in self._workers.items() if only_downloads(worker.pod))
        self._apply_holds(demands.held)
        return demands.next_check

    def _sync_pod(self, entry: _AnnotatedPod, demands: _Demands) -> None:
        worker = entry.worker
        state = UpdateState()
        if isinstance(entry.request, Replacement):
            state = self._sync_successor(entry, entry.request, demands)
        elif entry.request is not None:
            state = self._sync_in_place(entry, entry.request, demands)
        if entry.update is not None and switch.activity_of(worker).is_wanted:
            answer = self._sync_download(entry, entry.update, demands)
            state = state._replace(conditions={**state.conditions, **answer})
        elif entry.update is not None:
            self._hand_over(entry, entry.update)
        # A download can move a tag such as `latest` to the next version, so the pod keeps its own images
        # until the update is over and the pod is ready again. A pod with pins keeps them permanently.
        keeps_images = worker.state.update is not None and worker.state.update.image_ids and not worker.ready
        if entry.update is not None or keeps_images or entry.images.pins:
            infos = self._containers.of_pod(entry.pod.metadata.uid)
            in_use = switch.images_in_use(
                [each for each in infos if not has_other_config(each.labels, worker.pod)]
            )
            conditions = {**state.conditions, **self._report_digests(entry, in_use)}
            state = state._replace(image_ids={**in_use, **state.image_ids}, conditions=conditions)
        worker.set_update_state(state if any(state) else None)

    def _report_digests(
        self, entry: _AnnotatedPod, in_use: Mapping[str, str]
    ) -> dict[str, tuple[bool, str, str]]:
        """Return the condition `IMAGE_DIGESTS`. `in_use` has the image IDs of the pod's containers."""
        if isinstance(entry.request, InPlaceUpdate):
            return {}  # The containers may belong to either of two revisions.
        image_ids = dict(in_use)
        for volumes in entry.worker.state.volume_image_ids.values():
            image_ids |= volumes
        message = format_digests(self._images.registry_digests(image_ids, entry.images.pins))
        return {IMAGE_DIGESTS: (True, "Pulled", message[:MAX_MESSAGE_LENGTH])} if message else {}

    # Downloading first.

    def _hand_over(self, entry: _AnnotatedPod, update: PodUpdate) -> None:
        """Leave the downloaded images of a terminating pod to the pod that replaces it."""
        meta = entry.pod.metadata
        download = self._downloads.get((meta.uid, announced_images(entry.pod, update)))
        if download is None or not download.is_complete:
            return
        in_use = switch.images_in_use(self._containers.of_pod(meta.uid))
        # Such a replacement may run already, or on another node. An unrelated pod would claim the handover.
        is_scheduled_freely = not (update.keeps_node or update.pins) and any(
            owner.kind == "ReplicaSet" for owner in meta.owner_references
        )
        handover = Handover(
            namespace=meta.namespace,
            revision=update.revision,
            image_ids=download.image_ids,
            fallback_ids=set(in_use.values()) if update.pins else (),
            skips_registry=not (is_scheduled_freely and update.always_pull),
        )
        self._images.handovers.add(handover, grace_seconds=grace_of(entry.pod))

    def _sync_download(
        self, entry: _AnnotatedPod, update: PodUpdate, demands: _Demands
    ) -> dict[str, tuple[bool, str, str]]:
        """Keep the download of an announced update running, and return the conditions that report it."""
        record_event = partial(self._events.pod_event, entry.pod)
        download = self._download(entry, announced_images(entry.pod, update), demands, record_event)
        reason, message, cause, image = download.progress
        if download.is_complete and (obstacle := self._window_obstacle(update, demands)):
            reason = OUTSIDE_WINDOW
            message = f"{message} {obstacle}"
        message = update_message(update, message)[:MAX_MESSAGE_LENGTH]
        conditions = {UPDATE_READY: (reason == DOWNLOADED, reason, message)}
        if cause:
            conditions[DOWNLOAD_CAUSE] = (True, cause, image[:MAX_MESSAGE_LENGTH])
        if digests := format_digests(self._images.registry_digests(download.image_ids, update.pins)):
            conditions[UPDATE_DIGESTS] = (
                True,
                "Pulled",
                update_message(update, digests)[:MAX_MESSAGE_LENGTH],
            )
        return conditions

    def _download(
        self,
        entry: _AnnotatedPod,
        request: DownloadRequest,
        demands: _Demands,
        record_event: Callable[[str, str], None],
    ) -> ImageDownload:
        key = (entry.pod.metadata.uid, request)
        demands.downloads.add(key)
        if key not in self._downloads:
            download = ImageDownload(
                request,
                images=self._images,
                checks=self._checks,
                secrets=self._cache.secrets,
                record_event=record_event,
                on_progress=self.wake,
            )
            self._download_loops.start(key, download.run, name=str(key_of(entry.pod)))
            self._downloads[key] = download
        return self._downloads[key]

    def _window_obstacle(self, update: PodUpdate | None, demands: _Demands) -> str:
        """Return a sentence that explains why an update's maintenance window is closed, or ""."""
        if update is None or update.window is None:
            return ""
        demands.check_within(IDLE_CHECK_SECONDS)
        if not self._is_clock_trusted():
            return "The maintenance window stays closed until the node's clock is synchronized."
        if update.window.is_open(local_time(self._clock())):
            return ""
        days = f" on {', '.join(update.window.days)}" if update.window.days else ""
        return f"The node waits for the maintenance window {update.window.hours}{days}."

    # Switching.

    def _sync_successor(self, entry: _AnnotatedPod, request: Replacement, demands: _Demands) -> UpdateState:
        """Advance the switch from a predecessor to its successor, and decide which of them may run."""
        worker = entry.worker
        uid = entry.pod.metadata.uid
        predecessor = self._workers.get(request.uid)
        if predecessor is not None and not is_replaced_by(predecessor.pod, entry.pod):
            predecessor = None
        old = switch.activity_of(predecessor)
        record = self._records.current.get(uid) or SwitchRecord(id=request.id)
        if predecessor is not None and old.is_wanted and not entry.pod.metadata.deletion_timestamp:
            record, report = self._advance(entry, record, demands, predecessor=predecessor)
        else:
            report = switch.describe(record, self._phase_of(uid, record), obstacle="", write_error="")
        phase = WAITING if report.reason == POSTPONED else report.reason
        if phase == ROLLED_BACK:
            worker.terminate(TerminationReason(reason=ROLLED_BACK, message=record.failure))
        if predecessor is not None:
            new = switch.activity_of(worker)
            overlaps = record.overlaps and (phase != WAITING or old.is_wanted)
            holds = plan_holds(phase, old=old, new=new, overlaps=overlaps)
            demands.held.update(
                each for each, is_held in ((request.uid, holds.old), (uid, holds.new)) if is_held
            )
        is_undecided = old.is_wanted and phase in {WAITING, TRIAL}
        if not is_undecided and phase != COMMITTED:
            return UpdateState()
        return UpdateState(
            conditions={SWITCHED: (phase == COMMITTED, *report)},
            image_ids=record.image_ids if is_undecided else {},
            is_candidate=is_undecided,
        )

    def _sync_in_place(self, entry: _AnnotatedPod, request: InPlaceUpdate, demands: _Demands) -> UpdateState:
        """Advance the switch of a pod's images, and give its worker the images that must run."""
        worker = entry.worker
        uid = entry.pod.metadata.uid
        record = self._records.current.get(uid)
        if record is None or record.id != request.id:
            infos = self._containers.of_pod(uid)
            record = switch.first_in_place_record(entry.pod, request.id, infos=infos, earlier=record)
        record, (phase, message) = self._advance(entry, record, demands, predecessor=None)
        pod = (
            entry.pod
            if phase in {TRIAL, COMMITTED}
            else switch.with_images(entry.pod, record.previous_images)
        )
        if phase not in {TRIAL, COMMITTED} and request.previous_config is not None:
            pod = with_config(pod, request.previous_config)
        if (pod.spec, config_of(pod)) != (
            worker.pod.spec,
            config_of(worker.pod),
        ) and not worker.state.removed:
            worker.update(pod)
        return UpdateState(
            conditions={SWITCHED: (phase == COMMITTED, phase, update_message(request, message))},
            image_ids=record.image_ids if phase in {TRIAL, COMMITTED} else record.previous_image_ids,
        )

    def _advance(
        self, entry: _AnnotatedPod, record: SwitchRecord, demands: _Demands, *, predecessor: PodWorker | None
    ) -> tuple[SwitchRecord, switch.SwitchReport]:
        """Observe a switch, and store and return its next state."""
        worker = entry.worker
        uid = entry.pod.metadata.uid
        request = entry.request
        assert request is not None
        infos = self._containers.of_pod(uid)
        obstacle = ""
        trial = Trial()
        now = asyncio.get_running_loop().time()
        phase = self._phase_of(uid, record)
        if phase == WAITING:
            # The conditions for a trial must still hold when a delayed write finally succeeds.
            entry.meter.reset()
            obstacle, image_ids = self._prepare(entry, request, demands, predecessor=predecessor)
            record = replace(record, phase=WAITING, image_ids=record.image_ids | image_ids)
        elif record.phase == TRIAL:
            trial = entry.meter.measure(worker, entry.pod, infos=infos, now=now)
            entry.ran_at = now
            demands.check_within(TRIAL_CHECK_SECONDS)
        connection = None
        is_undecided = record.phase in {WAITING, TRIAL}
        if request.checks_connection and is_undecided and (record.awaits_connection or not obstacle):
            is_due = trial.ready_seconds is not None and trial.ready_seconds >= request.min_ready_seconds
            connection = self._connection.observe(now, is_urgent=is_due)
            demands.check_within(TRIAL_CHECK_SECONDS)
        termination = worker.state.termination
        rejection = termination.message if termination and termination.reason == ROLLED_BACK else ""
        observed = ObservedSwitch(
            boot_id=self._boot_id,
            ready_timeout_seconds=request.ready_timeout_seconds,
            min_ready_seconds=request.min_ready_seconds,
            is_prepared=not obstacle,
            may_overlap=phase == WAITING and not obstacle and self._may_overlap(entry),
            has_started=switch.has_started(entry.pod, record, infos=infos),
            trial=trial,
            connection=connection,
            stopped_seconds=now - entry.ran_at - grace_of(entry.pod),
            termination=rejection or failure_of(entry.pod.metadata, worker.state.status),
            unready_cause=unready_cause(worker.state.status),
        )
        record = self._records.current[uid] = plan(record, observed)
        obstacle = obstacle or connection_obstacle(record, connection)
        report = switch.describe(
            record, self._phase_of(uid, record), obstacle=obstacle, write_error=self._records.write_error
        )
        if entry.phase not in {"", report.reason}:
            self._record_phase(entry.pod, report)
            if report.reason == TRIAL:
                # After a quick retry, the last container may still be that of the failed trial.
                worker.reset_restart_delays()
        entry.phase = report.reason
        return record, report

    def _record_phase(self, pod: core_v1.Pod, report: switch.SwitchReport) -> None:
        log.info("The update of pod %s is now %s. %s", key_of(pod), report.reason, report.message)
        if report.reason == TRIAL:
            self._events.pod_event(pod, "UpdateTrialStarted", report.message)
        elif report.reason == POSTPONED:
            self._events.pod_event(pod, "UpdatePostponed", report.message, warning=True)
        elif report.reason == COMMITTED:
            self._events.pod_event(pod, "UpdateCommitted", report.message)
        elif report.reason == ROLLED_BACK:
            self._events.pod_event(pod, "UpdateRolledBack", report.message, warning=True)

    def _phase_of(self, uid: str, record: SwitchRecord) -> str:
        return effective_phase(record, self._records.saved.get(uid))

    def _prepare(
        self,
        entry: _AnnotatedPod,
        request: switch.SwitchRequest,
        demands: _Demands,
        *,
        predecessor: PodWorker | None,
    ) -> tuple[str, dict[str, str]]:
        """Prepare a trial.

        Returns:
            A sentence that explains why the trial cannot begin, or "" if it can. The second value holds the
            IDs of the new version's images in that case.
        """
        worker = entry.worker
        update = entry.update
        if not switch.activity_of(worker).is_wanted:
            return "The pod is terminating.", {}
        if predecessor is not None:
            # Without this consent, a user who may only create pods could stop the pods of others.
            update = self._pods[key].update if (key := predecessor.pod.metadata.uid) in self._pods else None
            if update is None or update.id != request.id:
                return f"The pod {predecessor.pod.metadata.name} is not marked for this update.", {}
        download = self._download(
            entry, own_images(entry.pod, request.id, update=update), demands, lambda _reason, _text: None
        )
        if not download.is_complete:
            return download.progress.message, {}
        if not worker.has_volumes:
            # The first start of a pod needs the server, for example for its ServiceAccount token.
            failure = worker.state.sandbox
            detail = f": {failure.message}" if failure else "."
            return f"The network and the volumes of the pod are not set up yet{detail}", {}
        if predecessor is not None and HOLDER in predecessor.suspensions and not worker.running:
            return f"Another pod is replacing the pod {predecessor.pod.metadata.name}.", {}
        obstacle = self._window_obstacle(update, demands)
        return obstacle, {} if obstacle else download.image_ids

    def _may_overlap(self, entry: _AnnotatedPod) -> bool:
        """Return whether a successor can run next to its predecessor."""
        if not (isinstance(entry.request, Replacement) and entry.request.overlap):
            return False
        # Pods on the host network need not declare their ports, so admission cannot detect a conflict.
        return not entry.pod.spec.host_network and self._admission.fits_beside_predecessor(entry.pod)

    def _apply_holds(self, held: set[str]) -> None:
        """Stop the pods that must not run, hand over their devices and host ports, and resume all others."""
        parked = []
        for uid, worker in self._workers.items():
            if uid not in held:
                continue
            if HOLDER not in worker.suspensions:
                worker.suspend(grace_of(worker.pod), holder=HOLDER)
            if not worker.running:
                self._devices.release(worker.pod)
                parked.append(worker.pod)
        parked_keys = set(map(key_of, parked))
        if parked_keys != set(map(key_of, self._cache.parked_pods)):
            self._cache.parked_pods.replace(parked)
        for uid, worker in self._workers.items():
            if uid not in held:
                worker.resume(HOLDER)
