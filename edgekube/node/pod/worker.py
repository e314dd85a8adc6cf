"""
Pod worker: observes, plans, reports and acts for one pod, then waits for a change.

It owns no state that matters: what it remembers only saves work and words.
"""

import asyncio
import logging
from dataclasses import replace

from edgekube.api.helpers.conditions import has_condition
from edgekube.api.helpers.pod_phases import TERMINAL_PHASES
from edgekube.api.types import core_v1
from edgekube.lib.aio import unless
from edgekube.lib.backoff import Backoff
from edgekube.lib.clock import Clock
from edgekube.lib.errors import EdgekubeError
from edgekube.node.common.container_labels import CONTAINER_NAME
from edgekube.node.common.event_recorder import EventRecorder
from edgekube.node.common.pod_spec import DEFAULT_GRACE, full_name, grace_of
from edgekube.node.pod.allocation import Allocations
from edgekube.node.pod.container_view import ContainerView, container_views
from edgekube.node.pod.executor import PodExecutor
from edgekube.node.pod.observer import PodObserver
from edgekube.node.pod.plan import plan
from edgekube.node.pod.resize import IN_PROGRESS, resize_message
from edgekube.node.pod.state import (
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
    WorkerState,
)
from edgekube.node.pod.status_reports import StatusReports
from edgekube.node.probes.check import ProbeResult, ProbeTarget
from edgekube.node.probes.prober import ProbeKey, Prober, ProbeSpec
from edgekube.node.probes.state import UNKNOWN, Health, ProbeKind, judge
from edgekube.runtime.base import ContainerPhase

log = logging.getLogger(__name__)

ENOUGH = 200
"""Rounds without a pause after which a plan that never ends is taken for a defect."""
WHILE_ATTACHING = frozenset({MakeVolumes, EnsureImage, CreateContainer})
"""Steps that need the pod's address and namespace, but no interface."""


class PodWorker:
    """Keeps one pod in line with its spec until it is gone."""

    def __init__(
        self,
        pod: core_v1.Pod,
        memory: WorkerState,
        *,
        observer: PodObserver,
        executor: PodExecutor,
        reports: StatusReports,
        prober: Prober,
        allocations: Allocations,
        events: EventRecorder,
        clock: Clock,
    ) -> None:
        self.pod = pod
        self.finished = False
        self.memory = memory
        self.holds: dict[str, float] = {}
        """Grace periods, by who suspended the pod."""
        self._observer = observer
        self._executor = executor
        self._reports = reports
        self._prober = prober
        self._allocations = allocations
        self._events = events
        self._clock = clock
        self._wake = asyncio.Event()
        self._ending = asyncio.Event()
        self._timer: asyncio.TimerHandle | None = None
        self._backoff = Backoff[str](first=0.5, limit=60.0)
        self._told: set[tuple[str, str]] = set()
        self._recall()
        self.memory.granted = allocations.load(pod, observer.containers_of(pod))
        self.update(pod)

    def _recall(self) -> None:
        """Take up what was known before the agent was restarted, lest ready pods leave their services."""
        status = self._reports.load_checkpoint()
        if status is None:
            return
        self.memory.status = status
        self.memory.final = status.phase in TERMINAL_PHASES
        if status.reason and not self.memory.final:
            # The node was ending it. Only then has a pod that has not ended a reason.
            disrupted = any(condition.type == "DisruptionTarget" for condition in status.conditions)
            self.terminate(
                TerminationReason(reason=status.reason, message=status.message, disrupted=disrupted)
            )
        for container in (*status.init_container_statuses, *status.container_statuses):
            if container.started or container.ready:
                identity = container.container_id.partition("://")[2]
                known = Health(started=container.started or None, ready=container.ready or None)
                self.memory.health[identity] = known

    def update(self, pod: core_v1.Pod) -> None:
        """Take the pod's new form."""
        before = self.pod
        self.pod = pod
        if self.memory.removed and not self.finished:
            # It was only away for a moment, as when the cache is filled anew.
            self.memory.removed = False
            if not pod.metadata.deletion_timestamp:
                self._ending.clear()
        if before.spec != pod.spec:
            self.memory.failures.clear()
            self.memory.resize = None
        if (before.metadata.labels, before.metadata.annotations) != (
            pod.metadata.labels,
            pod.metadata.annotations,
        ):
            self.memory.volumes_stale = True
        if pod.metadata.deletion_timestamp:
            if self._ending.is_set() and grace_of(pod) < grace_of(before):
                self._executor.hurry.set()
            self._ending.set()
        self.wake()

    def remove(self) -> None:
        """The pod was deleted behind our back: end it."""
        self.memory.removed = True
        if self._ending.is_set() and grace_of(self.pod) > DEFAULT_GRACE:
            self._executor.hurry.set()
        self._ending.set()
        self.wake()

    @property
    def active(self) -> bool:
        """Whether the pod runs, or is to."""
        return not (self.finished or self.memory.final or self.memory.removed)

    @property
    def settled(self) -> bool:
        """Whether the pod has ended and given back its disk."""
        return self.finished or (self.memory.final and self.memory.volumes_removed)

    def terminate(self, termination: TerminationReason) -> None:
        """End the pod for a reason of the node's own; harmless when it has ended, or is about to."""
        if not self.active:
            return
        known = self.memory.termination
        grace = (
            grace_of(self.pod)
            if known is None or known.grace is None
            else min(known.grace, grace_of(self.pod))
        )
        is_sooner = termination.grace is not None and termination.grace < grace
        if known is None or is_sooner:
            self.memory.termination = replace(known or termination, grace=termination.grace)
            if is_sooner and self._ending.is_set():
                self._executor.hurry.set()
            self._ending.set()
            self.wake()

    @property
    def running(self) -> bool:
        """Whether any of its containers runs."""
        infos = self._observer.containers_of(self.pod)
        return any(info.phase is ContainerPhase.RUNNING for info in infos)

    def suspend(self, grace: float, *, holder: str = "shutdown") -> None:
        """Stop the containers within `grace` seconds, and start none until `holder` resumes the pod, or the next agent."""
        self.holds[holder] = grace
        self.memory.shutdown_grace = min(self.holds.values())
        self._ending.set()
        self.wake()

    def resume(self, holder: str) -> None:
        """Go on, unless the pod is suspended for others, too; harmless if it was not."""
        memory = self.memory
        if self.holds.pop(holder, None) is None or self.holds:
            return
        memory.shutdown_grace = None
        memory.restarts.clear()
        if not (memory.removed or memory.termination or self.pod.metadata.deletion_timestamp):
            self._ending.clear()
        self.wake()

    @property
    def ready(self) -> bool:
        """Whether its Ready condition is True."""
        conditions = self.memory.status.conditions if self.memory.status else ()
        return has_condition(conditions, "Ready")

    def sources_changed(self) -> None:
        """A ConfigMap or Secret the pod uses changed."""
        self.memory.volumes_stale = True
        self.memory.sandbox = None
        for name, failure in tuple(self.memory.failures.items()):
            if failure.reason == "CreateContainerConfigError":
                del self.memory.failures[name]
        self.wake()

    def retry_images(self) -> None:
        """End the back-off of containers that wait for an image, because an image may have become available."""
        for name, failure in tuple(self.memory.failures.items()):
            if failure.reason.startswith("ErrImage"):
                del self.memory.failures[name]
        self.wake()

    def wake(self) -> None:
        """Look again soon."""
        self._wake.set()

    async def run(self) -> None:
        """Work until the pod is gone."""
        try:
            while not self.finished:
                await self._wake.wait()
                self._wake.clear()
                self._sleep(await self._guarded())
        finally:
            self._reports.drop_passing()
            await self._executor.network.close()
        self._prober.set_probes(self.pod.metadata.uid, {}, self._verdict)
        self._reports.delete_checkpoint()
        self._allocations.forget(self.pod.metadata.uid)
        self._sleep(None)

    async def _guarded(self) -> float | None:
        try:
            again = await self._look()
        except EdgekubeError as error:
            log.warning("pod %s: %s", full_name(self.pod), error)
            return self._backoff.next("pod")
        except Exception:
            # As in the control loop: one bad pod must not stop the others.
            log.exception("pod %s", full_name(self.pod))
            return self._backoff.next("pod")
        self._backoff.forget("pod")
        return again

    def _sleep(self, seconds: float | None) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        if seconds is not None:
            self._timer = asyncio.get_running_loop().call_later(seconds, self.wake)

    async def _look(self) -> float | None:
        for _ in range(ENOUGH):
            observed = self._observer.observe(self.pod)
            todo = plan(self.pod, observed, self.memory, self._clock())
            network = self._executor.network
            if network.is_attaching and not (
                todo.steps and WHILE_ATTACHING.issuperset(map(type, todo.steps))
            ):
                await network.finish_attaching(self.pod)
                continue
            self._tell(todo)
            self._probe(observed)
            if not todo.steps:
                return todo.again
            for step in todo.steps:
                ending = self._ending.is_set()
                if not await self._perform(step) or self._ending.is_set() != ending:
                    break
                if isinstance(step, FinishWorker):
                    self.finished = True
                    return None
        raise EdgekubeError(f"no end of steps: {todo.steps}")

    async def _perform(self, step: Step) -> bool:
        """Do a step; pulling, postStart hooks and stops are dropped when the pod is to end, which has its own grace."""
        if not isinstance(step, EnsureImage | RunContainer | StopContainers) or self._ending.is_set():
            return await self._executor.perform(self.pod, step)
        done, _ = await unless(self._ending, self._executor.perform(self.pod, step))
        return bool(done)

    def _tell(self, todo: Plan) -> None:
        if _resizes(self.memory.status) and not _resizes(todo.status) and not todo.final:
            self._events.pod_event(
                self.pod, "ResizeCompleted", f"Pod resize completed: {resize_message(self.pod)}"
            )
        self.memory.status = todo.status
        self.memory.final = self.memory.final or todo.final
        if todo.status is self.pod.status or self.memory.removed:
            self._reports.drop_passing()
        elif todo.steps and isinstance(todo.steps[0], AttachNetwork | RunContainer):
            # These are short, and change the status.
            self._reports.report_unless_replaced(todo.status)
        else:
            self._reports.report(todo.status)
        for notice in todo.notices:
            if (notice.reason, notice.once) not in self._told:
                self._told.add((notice.reason, notice.once))
                warning = notice.type == "Warning"
                self._events.pod_event(
                    self.pod, notice.reason, notice.message, warning=warning, container=notice.container
                )

    # --- probes ---

    def _probe(self, observed: ObservedPod) -> None:
        specs: dict[ProbeKey, ProbeSpec] = {}
        if not self.memory.final:
            for row in container_views(self.pod, observed, self.memory):
                specs |= self._probe_specs(row, observed.node_ip)
        if self._ending.is_set():
            # Who still serves while the pod ends is asked on; nobody is started anew.
            specs = {key: spec for key, spec in specs.items() if key.kind is ProbeKind.READINESS}
        self._prober.set_probes(self.pod.metadata.uid, specs, self._verdict)

    def _probe_specs(self, row: ContainerView, node_ip: str) -> dict[ProbeKey, ProbeSpec]:
        info = row.current
        container = row.container
        if info is None or not row.running:
            return {}
        probes = {
            ProbeKind.READINESS: container.readiness_probe,
            ProbeKind.LIVENESS: container.liveness_probe,
        }
        if container.startup_probe is not None and row.health.started is not True:
            probes = {ProbeKind.STARTUP: container.startup_probe}
        attachment = self.memory.attachment
        address = node_ip if attachment is None else attachment.address
        target = ProbeTarget(container=container, id=info.id, address=address)
        return {
            ProbeKey(info.id, kind): ProbeSpec(probe=probe, target=target, since=info.started_at)
            for kind, probe in probes.items()
            if probe is not None
        }

    def _verdict(self, key: ProbeKey, answer: ProbeResult, verdict: bool | None) -> None:  # noqa: FBT001 - a Verdict
        name = self._name_of(key.container)
        if not answer.success:
            text = f"{key.kind.title} probe failed: {answer.output}"
            self._events.pod_event(self.pod, "Unhealthy", text, warning=True, container=name)
        elif answer.warning:
            text = f"{key.kind.title} probe warning: {answer.output}"
            self._events.pod_event(self.pod, "ProbeWarning", text, warning=True, container=name)
        if verdict is None:
            return
        message = f"Container {name} failed {key.kind.value} probe, will be restarted"
        known = self.memory.health.get(key.container, UNKNOWN)
        self.memory.health[key.container] = judge(known, key.kind, verdict=verdict, message=message)
        if self._ending.is_set():
            # The worker is busy stopping; whether the pod still serves is told meanwhile.
            self._tell(plan(self.pod, self._observer.observe(self.pod), self.memory, self._clock()))
        self.wake()

    def _name_of(self, identity: str) -> str:
        infos = self._observer.containers_of(self.pod)
        return next((info.labels.get(CONTAINER_NAME, "") for info in infos if info.id == identity), "")


def _resizes(status: core_v1.PodStatus | None) -> bool:
    """Tell whether a status says that a resize is under way."""
    return status is not None and any(condition.type == IN_PROGRESS for condition in status.conditions)
