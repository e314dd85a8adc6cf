"""Runs the control loop of one pod.

The worker observes the pod, computes the steps that the pod needs, reports the status, performs the steps,
and then waits for a change. The worker's in-memory state is not essential. It only avoids repeated work and
duplicate events.
"""

import asyncio
import logging
import time
from collections import Counter
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import replace
from functools import partial

from edgekube.agent.kubelet.common.container_labels import CONTAINER_NAME
from edgekube.agent.kubelet.common.durations import timed
from edgekube.agent.kubelet.common.event_recorder import EventRecorder
from edgekube.agent.kubelet.common.pod_spec import DEFAULT_GRACE_SECONDS, full_name, grace_of
from edgekube.agent.kubelet.pod.allocation import Allocations
from edgekube.agent.kubelet.pod.container_view import ContainerView, container_views
from edgekube.agent.kubelet.pod.executor import PodExecutor
from edgekube.agent.kubelet.pod.observer import PodObserver
from edgekube.agent.kubelet.pod.plan import plan
from edgekube.agent.kubelet.pod.resize import IN_PROGRESS, resize_message
from edgekube.agent.kubelet.pod.state import (
    AttachNetwork,
    CreateContainer,
    EnsureImage,
    FinishWorker,
    MakeVolumes,
    ObservedPod,
    Plan,
    RunContainer,
    Step,
    StopContainers,
    TerminationReason,
    UpdateState,
    WorkerState,
)
from edgekube.agent.kubelet.pod.status_reports import StatusReports
from edgekube.agent.kubelet.pod.timings import PodTimings
from edgekube.agent.kubelet.probes.check import ProbeResult, ProbeTarget, needs_address
from edgekube.agent.kubelet.probes.prober import ProbeKey, Prober, ProbeSpec
from edgekube.agent.kubelet.probes.state import UNKNOWN, Health, ProbeKind, apply_verdict
from edgekube.agent.kubelet.status.network_state import pod_address
from edgekube.api.edge.failure_causes import PROBE_FAILED
from edgekube.api.edge.listeners import PORT_CLOSED
from edgekube.api.edge.pod_config import config_of
from edgekube.api.edge.pod_readiness import SUSPENDED
from edgekube.api.edge.pod_rollouts import ROLLED_BACK
from edgekube.api.edge.resource_claims import unneeded_claims
from edgekube.api.helpers.conditions import find_condition, has_condition
from edgekube.api.helpers.pod_phases import TERMINAL_PHASES, is_victim_of_full_disk
from edgekube.api.types import core_v1
from edgekube.client.control.object_errors import ObjectErrors
from edgekube.host.runtime.base import HANDLER_LABEL, ContainerPhase, RuntimeUnavailable
from edgekube.lib.aio import run_until_event
from edgekube.lib.backoff import Backoff
from edgekube.lib.clock import Clock
from edgekube.lib.errors import EdgekubeError
from edgekube.lib.problems import expected_if
from edgekube.protocol.base import Disconnected

log = logging.getLogger(__name__)

SLOW_PULL_SECONDS = 30.0
"""A longer image pull is reported once, so that the server does not consider the pod stuck."""
MAX_CONSECUTIVE_PLANS = 200
"""The number of consecutive plans after which the worker assumes an endless loop and raises an error."""
STEPS_ALLOWED_WHILE_ATTACHING = frozenset({MakeVolumes, EnsureImage, CreateContainer})
"""The steps that need the pod's IP address and network namespace, but not its interface."""
INTERRUPTIONS = frozenset({"NodeOffline", "NodeShutdown", "Preempting", "Terminated"})
"""The reasons for terminating a pod that do not count against a version that is on trial."""


class PodWorker:
    """Reconciles one pod with its spec until the pod is deleted.

    It calls `on_status` each time that it has computed the pod's status.
    """

    def __init__(  # noqa: PLR0913 - each argument is a separate dependency
        self,
        pod: core_v1.Pod,
        state: WorkerState,
        *,
        observer: PodObserver,
        executor: PodExecutor,
        reports: StatusReports,
        prober: Prober,
        allocations: Allocations,
        events: EventRecorder,
        errors: ObjectErrors,
        timings: PodTimings,
        clock: Clock,
        on_status: Callable[[], None],
    ) -> None:
        self.pod = pod
        self.finished = False
        self.has_exited = False
        """Whether `run` has returned, which happens shortly after the pod's cleanup has finished."""
        self.outcome: core_v1.PodStatus | None = None
        """The final status that still applies if the pod returns after its deletion."""
        self._is_cleaning_up = False
        self.state = state
        self.suspensions: dict[str, float] = {}
        """The grace period in seconds of each active suspension, by the name of its holder."""
        self.probe_results = Counter[tuple[str, ProbeKind, str]]()
        """The number of probes by container name, kind and result. Restarts do not reset the counts."""
        self._timings = timings
        self._arrived_at = time.monotonic()
        self._observer = observer
        self._executor = executor
        self._reports = reports
        self._prober = prober
        self._errors = errors
        self._allocations = allocations
        self._events = events
        self._clock = clock
        self._on_status = on_status
        self._wake = asyncio.Event()
        self._terminating = asyncio.Event()
        self._is_suspending = False
        self._running_before_suspension: set[str] = set()
        self._timer: asyncio.TimerHandle | None = None
        self._backoff = Backoff[str](first=0.5, limit=60.0)
        self.runtime_error = ""
        """Why the container runtime was unavailable in the last attempt, or ""."""
        self._recorded_events: set[tuple[str, str]] = set()
        self._restore_checkpoint()
        self.state.granted = allocations.load(pod, observer.containers_of(pod))
        self.update(pod)

    def _restore_checkpoint(self) -> None:
        """Restore the saved status after an agent restart, so that ready pods stay in their Services."""
        status = self._reports.load_checkpoint()
        if status is None:
            return
        self.state.status = status
        self.state.final = status.phase in TERMINAL_PHASES
        if closed := find_condition(status.conditions, PORT_CLOSED):
            self.state.listeners = closed.message
        if status.reason and not self.state.final:
            # A pod that has not terminated has a reason only if the node was in the middle of terminating it.
            disrupted = any(condition.type == "DisruptionTarget" for condition in status.conditions)
            self.terminate(
                TerminationReason(reason=status.reason, message=status.message, disrupted=disrupted)
            )
        for container in (*status.init_container_statuses, *status.container_statuses):
            if container.started or container.ready:
                container_id = container.container_id.partition("://")[2]
                health = Health(started=container.started or None, ready=container.ready or None)
                self.state.health[container_id] = health

    def update(self, pod: core_v1.Pod) -> None:
        """Replace the pod with a newer version and wake the worker."""
        previous = self.pod
        self.pod = pod
        if self.state.removed or (
            previous.metadata.deletion_timestamp and not pod.metadata.deletion_timestamp
        ):
            self._handle_return(pod)
        if previous.spec != pod.spec:
            self.state.failures.clear()
            self.state.resize = None
        if config_of(previous) != config_of(pod):
            self.sources_changed()
        if unneeded_claims(previous) != unneeded_claims(pod):
            self.state.sandbox = None
        if (previous.metadata.labels, previous.metadata.annotations) != (
            pod.metadata.labels,
            pod.metadata.annotations,
        ):
            self.state.volumes_stale = True
        if pod.metadata.deletion_timestamp:
            if self._terminating.is_set() and grace_of(pod) < grace_of(previous):
                self._executor.grace_shortened.set()
            self._terminating.set()
        self.wake()

    def _handle_return(self, pod: core_v1.Pod) -> None:
        """Handle a pod that is back after it was removed or marked for deletion, usually after a restore.

        If the cleanup has begun, the worker completes it as for a removed pod. The kubelet then replaces the
        worker. Otherwise, the pod simply continues.
        """
        state = self.state
        state.removed = self._is_cleaning_up
        if state.removed:
            return
        self._reports.forget_last_report()
        if not (pod.metadata.deletion_timestamp or state.termination or self.suspensions):
            self._terminating.clear()

    def remove(self) -> None:
        """Terminate the pod because it has already been removed from the API server."""
        self.state.removed = True
        if self._terminating.is_set() and grace_of(self.pod) > DEFAULT_GRACE_SECONDS:
            self._executor.grace_shortened.set()
        self._terminating.set()
        self.wake()

    @property
    def active(self) -> bool:
        """Whether the pod is running or should be running."""
        return not (self.finished or self.state.final or self.state.removed)

    @property
    def settled(self) -> bool:
        """Whether the pod has terminated and released its disk space."""
        return self.finished or (self.state.final and self.state.volumes_removed)

    @property
    def has_volumes(self) -> bool:
        """Whether the pod's volumes are set up."""
        return self.state.volumes_ready and not self.state.volumes_removed

    def terminate(self, termination: TerminationReason) -> None:
        """Terminate the pod on the node's initiative, for example to evict it.

        This does nothing if the pod has already terminated. If the pod is already terminating, this call can
        only shorten its grace period.
        """
        if not self.active:
            return
        is_candidate = self.state.update is not None and self.state.update.is_candidate
        is_interrupted = termination.reason in INTERRUPTIONS or is_victim_of_full_disk(termination.message)
        if is_candidate and not is_interrupted:
            # The server would create the pod again after any other reason, with the same result.
            termination = replace(termination, reason=ROLLED_BACK)
        existing = self.state.termination
        grace = (
            grace_of(self.pod)
            if existing is None or existing.grace is None
            else min(existing.grace, grace_of(self.pod))
        )
        is_sooner = termination.grace is not None and termination.grace < grace
        if existing is None or is_sooner:
            self.state.termination = replace(existing or termination, grace=termination.grace)
            if is_sooner and self._terminating.is_set():
                self._executor.grace_shortened.set()
            self._terminating.set()
            self.wake()

    @property
    def running(self) -> bool:
        """Whether any of the pod's containers is running."""
        return bool(self._running_ids())

    def _running_ids(self) -> set[str]:
        infos = self._observer.containers_of(self.pod)
        return {info.id for info in infos if info.phase is ContainerPhase.RUNNING}

    def suspend(self, grace: float, *, holder: str = "shutdown", reason: str = SUSPENDED) -> None:
        """Stop the pod's containers within `grace` seconds, and keep them stopped.

        `holder` names the requester, such as "shutdown". The containers start again when `resume` is called
        with the same `holder`, or when the agent restarts. `reason` appears in the Ready condition.
        """
        if not self.suspensions:
            self._running_before_suspension = self._running_ids()
        self.suspensions[holder] = grace
        if self.running:
            self.state.suspension_reason = reason
        self.state.shutdown_grace = min(self.suspensions.values())
        self._terminating.set()
        self.wake()

    def resume(self, holder: str) -> None:
        """Withdraw the request to keep the pod stopped that `holder` made with `suspend`, if any.

        The pod's containers start again when no such request remains.
        """
        state = self.state
        if self.suspensions.pop(holder, None) is None or self.suspensions:
            return
        state.shutdown_grace = None
        self._forget_unused_suspension()
        state.restarts.clear()
        if not (state.removed or state.termination or self.pod.metadata.deletion_timestamp):
            self._terminating.clear()
        self.wake()

    def _forget_unused_suspension(self) -> None:
        """Clear the reason of a withdrawn suspension, unless it has stopped or is stopping a container."""
        if self.suspensions or self._is_suspending:
            return
        if self.running and self._running_before_suspension <= self._running_ids():
            self.state.suspension_reason = ""

    @property
    def ready(self) -> bool:
        """Whether the pod's Ready condition is True."""
        conditions = self.state.status.conditions if self.state.status else ()
        return has_condition(conditions, "Ready")

    @property
    def pids(self) -> list[int]:
        """The IDs of the main processes of the pod's running containers."""
        return [info.pid for info in self._observer.containers_of(self.pod) if info.pid]

    @property
    def runtime_handler(self) -> str:
        """The handler that the pod's containers use, or "" if it has no RuntimeClass or no container."""
        infos = self._observer.containers_of(self.pod) if self.pod.spec.runtime_class_name else ()
        return next((info.labels.get(HANDLER_LABEL, "") for info in infos), "")

    def set_listeners(self, message: str | None) -> None:
        """Set the message of the condition PORT_CLOSED. None removes the condition."""
        if message != self.state.listeners:
            self.state.listeners = message
            self.wake()

    def set_outdated_mounts(self, container_ids: frozenset[str]) -> None:
        """Set the containers that need a restart to get a disk that is now mounted."""
        if container_ids != self.state.outdated_mounts:
            self.state.outdated_mounts = container_ids
            self.wake()

    def set_update_state(self, update: UpdateState | None) -> None:
        """Replace the state of the pod's update to a new version. None means that there is no update."""
        if update != self.state.update:
            self.state.update = update
            self.wake()

    def reset_restart_delays(self) -> None:
        """Give the containers the restart delays of a new pod, even if their images have not changed."""
        self.state.first_runs.update(self.state.restarts)
        self.state.restarts.clear()
        self.wake()

    def retry_tokens(self) -> None:
        """Request the ServiceAccount tokens that the pod could not get while the node was offline."""
        if self.state.lacks_token:
            self.sources_changed()

    def sources_changed(self) -> None:
        """Refresh volumes and retry failed containers after an object that the pod uses has changed."""
        self.state.volumes_stale = True
        self.state.sandbox = None
        for name, failure in tuple(self.state.failures.items()):
            if failure.reason == "CreateContainerConfigError":
                del self.state.failures[name]
        self.wake()

    def retry_images(self) -> None:
        """End the back-off of containers that wait for an image, because it may now be available."""
        for name, failure in tuple(self.state.failures.items()):
            if failure.reason.startswith("ErrImage"):
                del self.state.failures[name]
        self.wake()

    def wake(self) -> None:
        """Schedule a reconciliation of the pod."""
        self._wake.set()

    async def run(self) -> None:
        """Reconcile the pod until it is deleted."""
        self.wake()
        try:
            while not self.finished:
                await self._wake.wait()
                self._wake.clear()
                self._schedule_wakeup(await self._reconcile_with_backoff())
        finally:
            self.state.volumes_stale = True  # A refresh may have been interrupted.
            self._reports.cancel_delayed_report()
            await self._executor.network.close()
        self._prober.set_probes(self.pod.metadata.uid, {}, self._handle_probe_result)
        self._reports.delete_checkpoint()
        self._allocations.forget(self.pod.metadata.uid)
        self._schedule_wakeup(None)
        self.has_exited = True

    async def _reconcile_with_backoff(self) -> float | None:
        try:
            with timed(self._timings.syncs):
                requeue_after = await self._reconcile()
        except EdgekubeError as error:
            self.state.unhandled_error = "" if isinstance(error, Disconnected) else str(error)
            self.runtime_error = str(error) if isinstance(error, RuntimeUnavailable) else ""
            log.warning(
                "pod %s: %s", full_name(self.pod), error, extra=expected_if(isinstance(error, Disconnected))
            )
            return self._backoff.next("pod")
        except Exception as error:  # noqa: BLE001 - one bad pod must not stop the others
            self._errors.report(self.pod, error, component="kubelet")
            self.state.unhandled_error = f"unexpected {type(error).__name__}"
            return self._backoff.next("pod")
        self.runtime_error = ""
        self._backoff.forget("pod")
        return requeue_after

    def _schedule_wakeup(self, seconds: float | None) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        if seconds is not None:
            self._timer = asyncio.get_running_loop().call_later(seconds, self.wake)

    async def _reconcile(self) -> float | None:
        """Compute and perform the steps that the pod needs, until none remain.

        Returns:
            The seconds until the next reconciliation, or None if none needs to be scheduled.
        """
        for _ in range(MAX_CONSECUTIVE_PLANS):
            observed = self._observer.observe(self.pod)
            next_plan = plan(self.pod, observed, self.state, self._clock())
            network = self._executor.network
            if network.is_attaching and not (
                next_plan.steps and STEPS_ALLOWED_WHILE_ATTACHING.issuperset(map(type, next_plan.steps))
            ):
                await network.finish_attaching(self.pod)
                continue
            self._report(next_plan)
            self._update_probes(observed)
            if not next_plan.steps:
                return next_plan.requeue_after
            config = config_of(self.pod)
            for step in next_plan.steps:
                if config != config_of(self.pod):
                    break  # A container must not start with new variables and old files.
                was_terminating = self._terminating.is_set()
                if not await self._perform(step) or self._terminating.is_set() != was_terminating:
                    break
                if isinstance(step, FinishWorker):
                    self.finished = True
                    return None
        raise EdgekubeError(f"pod reconciliation did not converge. The remaining steps are {next_plan.steps}")

    async def _perform(self, step: Step) -> bool:
        """Perform one step of the pod's reconciliation, and return whether the remaining steps should run.

        Image pulls, container starts with their postStart hooks, and container stops can be slow. They are
        canceled if the pod starts terminating, because termination has its own grace period.
        """
        spec = self.pod.spec
        perform = self._timings.measure(step, partial(self._executor.perform, self.pod, step))
        if isinstance(step, StopContainers) and self.suspensions:
            self._is_suspending = True
            try:
                return await perform
            finally:
                self._is_suspending = False
                self._forget_unused_suspension()
        if not isinstance(step, EnsureImage | RunContainer | StopContainers) or self._terminating.is_set():
            return await perform
        with ExitStack() as stack:
            if isinstance(step, EnsureImage):
                loop = asyncio.get_running_loop()
                stack.callback(loop.call_later(SLOW_PULL_SECONDS, self._report_slow_pull, step).cancel)
            done, _ = await run_until_event(self._terminating, perform)
        if isinstance(step, EnsureImage) and self.pod.spec != spec:
            return False  # The container would run the previous image under the name of the new one.
        return bool(done)

    def _report_slow_pull(self, step: EnsureImage) -> None:
        self.state.slow_pulls.add(step.container)
        self._report(plan(self.pod, self._observer.observe(self.pod), self.state, self._clock()))

    def _report(self, next_plan: Plan) -> None:
        if _is_resizing(self.state.status) and not _is_resizing(next_plan.status) and not next_plan.final:
            self._events.pod_event(
                self.pod, "ResizeCompleted", f"Pod resize completed: {resize_message(self.pod)}"
            )
        self._record_outcome(next_plan)
        if self.state.status and (self.state.status.phase, next_plan.status.phase) == ("Pending", "Running"):
            self._timings.starts.observe(time.monotonic() - self._arrived_at)
        self.state.status = next_plan.status
        self.state.final = self.state.final or next_plan.final
        self._on_status()
        if next_plan.status is self.pod.status or self.state.removed:
            self._reports.cancel_delayed_report()
        elif next_plan.steps and isinstance(next_plan.steps[0], AttachNetwork | RunContainer):
            # These steps finish quickly and then change the status again.
            self._reports.report_unless_replaced(next_plan.status)
        else:
            self._reports.report(next_plan.status)
        for event in next_plan.events:
            if (event.reason, event.dedup_key) not in self._recorded_events:
                self._recorded_events.add((event.reason, event.dedup_key))
                warning = event.type == "Warning"
                self._events.pod_event(
                    self.pod, event.reason, event.message, warning=warning, container=event.container
                )

    def _record_outcome(self, next_plan: Plan) -> None:
        """Remember the final status of a pod, unless only its deletion has terminated it.

        The result of a deleted pod with finalizers is remembered too, because its controller counts it.
        """
        meta = self.pod.metadata
        is_deleting = self.state.removed or bool(meta.deletion_timestamp)
        self._is_cleaning_up = self._is_cleaning_up or (next_plan.final and is_deleting)
        if next_plan.final and not self.state.removed and (meta.finalizers or not is_deleting):
            self.outcome = next_plan.status

    # Probes.

    def _update_probes(self, observed: ObservedPod) -> None:
        specs: dict[ProbeKey, ProbeSpec] = {}
        if not self.state.final:
            address = pod_address(self.pod, self.state.attachment, node_ip=observed.node_ip)
            for view in container_views(self.pod, observed, self.state):
                specs |= self._probe_specs(view, address)
        if self._terminating.is_set():
            # Readiness probes continue during termination. The other probes stop, because nothing is
            # restarted.
            specs = {key: spec for key, spec in specs.items() if key.kind is ProbeKind.READINESS}
        self._prober.set_probes(self.pod.metadata.uid, specs, self._handle_probe_result)

    def _probe_specs(self, view: ContainerView, address: str | None) -> dict[ProbeKey, ProbeSpec]:
        """Return a container's probes. Those that connect to the pod wait until `address` is known."""
        info = view.current
        container = view.container
        if info is None or not view.running:
            return {}
        probes = {
            ProbeKind.READINESS: container.readiness_probe,
            ProbeKind.LIVENESS: container.liveness_probe,
        }
        if container.startup_probe is not None and view.health.started is not True:
            probes = {ProbeKind.STARTUP: container.startup_probe}
        target = ProbeTarget(container=container, id=info.id, address=address or "")
        return {
            ProbeKey(info.id, kind): ProbeSpec(probe=probe, target=target, since=info.started_at)
            for kind, probe in probes.items()
            if probe is not None and (address is not None or not needs_address(probe))
        }

    def _handle_probe_result(self, key: ProbeKey, result: ProbeResult, verdict: bool | None) -> None:  # noqa: FBT001 - Verdict callback
        name = self._name_of(key.container)
        outcome = "unknown" if result.unknown else "successful" if result.success else "failed"
        self.probe_results[name, key.kind, outcome] += 1
        if not result.success:
            text = f"{key.kind.title} {PROBE_FAILED}: {result.output}"
            self._events.pod_event(self.pod, "Unhealthy", text, warning=True, container=name)
            if verdict is False and key.kind is not ProbeKind.READINESS:
                self.state.exit_causes[key.container] = ("KilledByProbe", text)
        elif result.warning:
            text = f"{key.kind.title} probe warning: {result.output}"
            self._events.pod_event(self.pod, "ProbeWarning", text, warning=True, container=name)
        if verdict is None:
            return
        message = f"Container {name} failed {key.kind.value} probe, will be restarted"
        health = self.state.health.get(key.container, UNKNOWN)
        self.state.health[key.container] = apply_verdict(health, key.kind, verdict=verdict, message=message)
        if self._terminating.is_set():
            # The worker is busy stopping containers, so report the change of readiness from here.
            self._report(plan(self.pod, self._observer.observe(self.pod), self.state, self._clock()))
        self.wake()

    def _name_of(self, container_id: str) -> str:
        infos = self._observer.containers_of(self.pod)
        return next((info.labels.get(CONTAINER_NAME, "") for info in infos if info.id == container_id), "")


def _is_resizing(status: core_v1.PodStatus | None) -> bool:
    """Return whether a pod's status shows that an in-place resize is in progress."""
    return status is not None and any(condition.type == IN_PROGRESS for condition in status.conditions)
