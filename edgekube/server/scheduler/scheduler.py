"""Run the scheduling loop, which takes pods from the queue and binds them to nodes.

Several bindings can be in progress at the same time.
"""

import asyncio
import contextlib
import logging
import time
from collections.abc import Mapping

from edgekube.api.edge.failure_causes import CAUSE
from edgekube.api.edge.resource_claims import are_claims_generated, pod_resource_claims
from edgekube.api.errors import Conflict, NotFound, StatusError, is_rejection
from edgekube.api.helpers.conditions import find_condition
from edgekube.api.kinds import core_v1 as core
from edgekube.api.types import core_v1, meta_v1
from edgekube.client.base import Unreachable
from edgekube.client.control.events import EventBroadcaster
from edgekube.client.control.informer import Informers
from edgekube.client.typed import STRATEGIC_MERGE_PATCH, Client
from edgekube.lib.clock import Clock, format_time
from edgekube.lib.fair_queue import FairQueue
from edgekube.lib.problems import expected_if
from edgekube.lib.rate_limit import FloodGate
from edgekube.lib.supervisor import Component, supervise
from edgekube.lib.tasks import TaskGroup
from edgekube.lib.time_budget import TimeBudget
from edgekube.server.scheduler.cache import SchedulerCache
from edgekube.server.scheduler.devices.allocator import AllocationError
from edgekube.server.scheduler.devices.binder import ClaimBinder
from edgekube.server.scheduler.devices.selectors import precompile_selectors
from edgekube.server.scheduler.downloads import DownloadStore
from edgekube.server.scheduler.equivalence_cache import EquivalenceCache
from edgekube.server.scheduler.event_handlers import EventHandlers
from edgekube.server.scheduler.node_info import NodeInfo, PodInfo
from edgekube.server.scheduler.placement import Placement
from edgekube.server.scheduler.plugins import Plugins, installed_plugins
from edgekube.server.scheduler.preemptor import Preemptor
from edgekube.server.scheduler.profiles import DEFAULT_SCHEDULER
from edgekube.server.scheduler.queue import SchedulingQueue
from edgekube.server.scheduler.schedule_pod import ScheduleResult, Unschedulable, schedule_pod
from edgekube.server.scheduler.volume_binder import VolumeBinder, VolumeBindingError
from edgekube.server.scheduler.volume_filters import VolumeBindings, bindings_for_node

log = logging.getLogger(__name__)

MAX_BINDINGS = 64
"""The maximum number of concurrent bindings of a namespace. Concurrent writes to the store share one commit.

All namespaces together also have this many slots, so that the other pods wait in the order of their priority.
"""
SLOT_SECONDS = 1.0
"""The longest time for which a pod holds a slot. Slow writes in one namespace must not stop the others."""


class Scheduler:
    """Binds pods to nodes. The informers must be running while `run` runs.

    `profiles` maps each `schedulerName` to its plugins, and pods with other scheduler names are ignored. By
    default there is one profile, default-scheduler, with all installed plugins.
    """

    name = "scheduler"

    def __init__(
        self,
        client: Client,
        informers: Informers,
        clock: Clock = time.time,
        *,
        profiles: Mapping[str, Plugins] | None = None,
    ) -> None:
        self._client = client
        self._clock = clock
        self._errors = informers.errors
        self._profiles = profiles or {DEFAULT_SCHEDULER: installed_plugins()}
        self.queue = SchedulingQueue(self._profiles.values())
        self.cache = SchedulerCache()
        self._sink = EventBroadcaster(client, clock)
        self._events = {name: self._sink.recorder(name) for name in self._profiles}
        self._slots = asyncio.Semaphore(MAX_BINDINGS)
        self._namespaces = FairQueue(per_owner=MAX_BINDINGS)
        self._successes = FloodGate(10, 400)
        """Rate limit for Scheduled events, which would displace all other events in a large rollout."""
        self._start = 0
        self._budget = TimeBudget()
        self._equivalence_cache = EquivalenceCache()
        self._event_handlers = EventHandlers(informers, self.cache, self.queue, self._should_schedule)
        self._binder = VolumeBinder(client, self.cache, self.queue, self._event_handlers.storage_changed)
        self._claims = ClaimBinder(client, informers, state=self.cache.devices, queue=self.queue)
        self._preemptors = {
            name: Preemptor(client, informers, self.cache, clock=clock, events=events)
            for name, events in self._events.items()
        }

    async def run(self) -> None:
        """Schedule pods until the task is canceled."""
        await self._event_handlers.start()
        downloads = DownloadStore(self._client, self.cache.downloads)
        await downloads.load()
        await supervise(
            Component("downloads", downloads.run),
            Component("events", self._sink.run),
            Component("pods", self._schedule_pods),
        )

    async def placement(self) -> Placement:
        """Return the current view of the cluster, after the caches have synced."""
        await self._event_handlers.start()
        return Placement(self.cache.snapshot(), self._profiles)

    async def _schedule_pods(self) -> None:
        # The previous run may have ended in the middle of some attempts.
        self._slots = asyncio.Semaphore(MAX_BINDINGS)
        for pod in self.queue.in_flight():
            self._handle_failure(pod)
        async with TaskGroup() as group:
            while True:
                pod = await self.queue.get()
                await self._slots.acquire()
                group.create_task(self._schedule_in_slot(pod, group), name=f"schedule-{pod.key}")

    async def _schedule_in_slot(self, pod: PodInfo, group: TaskGroup) -> None:
        with contextlib.ExitStack() as slot:
            slot.callback(self._slots.release)
            slot.callback(asyncio.get_running_loop().call_later(SLOT_SECONDS, slot.close).cancel)
            async with self._namespaces.slot(pod.key.namespace):
                # The pod may have been changed or deleted while it waited.
                if current := self.queue.current(pod.uid):
                    await self._schedule(current, group)

    def _decide(self, pod: PodInfo) -> ScheduleResult | Unschedulable:
        plugins = self._profiles[_profile(pod)]
        return schedule_pod(
            pod, self.cache.snapshot(), plugins, start=self._start, cache=self._equivalence_cache
        )

    async def _schedule(self, pod: PodInfo, group: TaskGroup) -> None:
        try:
            await self._budget.checkpoint()
            if claims := pod_resource_claims(pod.pod):
                await precompile_selectors(filter(None, map(self.cache.devices.claims.get, claims.values())))
            result = self._decide(pod)
            if isinstance(result, Unschedulable):
                await self._handle_unschedulable(pod, result)
                return
            self._start = (self._start + result.evaluated_nodes) % max(len(self.cache), 1)
            node = self.cache.node(result.node)
            volume_bindings = (
                bindings_for_node(pod, node, self.cache.storage)
                if node and pod.pod.spec.volumes
                else VolumeBindings()
            )
            self.cache.assume(pod, result.node)
            if claims and node and not await self._reserve_claims(pod, node):
                return
            if volume_bindings or (claims and self._claims.has_binding_conditions(pod)):
                # Provisioning a volume or attaching a device may take minutes and must not block other pods.
                group.create_task(self._pre_bind(pod, result, volume_bindings), name=f"pre-bind-{pod.key}")
            else:
                await self._bind(pod, result)
        except (StatusError, Unreachable) as error:
            log.warning("%s: %s", pod.key, error, extra=expected_if(is_rejection(error)))
        except Exception as error:  # noqa: BLE001 - one bad pod must not stop the scheduler
            self._errors.report(pod.pod, error, component=self.name)
            self._handle_failure(pod)

    async def _reserve_claims(self, pod: PodInfo, node: NodeInfo) -> bool:
        try:
            await self._claims.reserve(pod, node)
        except (AllocationError, StatusError, Unreachable) as error:
            self._handle_failure(pod)
            self._events[_profile(pod)].warning(pod.pod, "FailedScheduling", f"allocating devices: {error}")
            return False
        return True

    async def _pre_bind(
        self, pod: PodInfo, result: ScheduleResult, volume_bindings: VolumeBindings | None
    ) -> None:
        try:
            if volume_bindings:
                await self._binder.bind(pod, volume_bindings, result.node)
            await self._claims.wait_until_ready(pod)
            await self._bind(pod, result)
        except (VolumeBindingError, AllocationError, StatusError, Unreachable) as error:
            self._handle_failure(pod)
            self._events[_profile(pod)].warning(pod.pod, "FailedScheduling", str(error))
        except Exception as error:  # noqa: BLE001 - one bad pod must not stop the scheduler
            self._errors.report(pod.pod, error, component=self.name)
            self._handle_failure(pod)

    async def _bind(self, pod: PodInfo, result: ScheduleResult) -> None:
        binding = core_v1.Binding(
            metadata=meta_v1.ObjectMeta(name=pod.key.name, namespace=pod.key.namespace, uid=pod.uid),
            target=core_v1.ObjectReference(kind="Node", name=result.node),
        )
        events = self._events[_profile(pod)]
        try:
            await self._client.post(core.PODS, pod.key, "binding", binding)
        except (NotFound, Conflict):
            # The pod was deleted or bound by another client. The watch will report which.
            self._handle_failure(pod)
        except (StatusError, Unreachable) as error:
            self._handle_failure(pod)
            events.warning(pod.pod, "FailedScheduling", f"binding rejected: {error}")
        else:
            self.queue.mark_scheduled(pod.uid)
            if self._successes.take(time.monotonic()):
                events.normal(pod.pod, "Scheduled", f"Successfully assigned {pod.key} to {result.node}")

    def _handle_failure(self, pod: PodInfo) -> None:
        self.cache.forget(pod.uid)
        self.queue.mark_failed(pod.uid)

    async def _handle_unschedulable(self, pod: PodInfo, failure: Unschedulable) -> None:
        name = _profile(pod)
        preemptor = self._preemptors[name]
        message, preemption = preemptor.find_preemption(pod, failure, self._profiles[name])
        # Mark the pod as unschedulable before evicting victims, so that their deletion triggers a retry.
        self.queue.mark_unschedulable(pod.uid, failure.plugins)
        await self._claims.release(pod)
        if preemption is not None:
            await preemptor.preempt(pod, preemption)
        self._events[name].warning(pod.pod, "FailedScheduling", message)
        nominated = preemption.node if preemption else ""
        await self._update_status(pod, message, cause=failure.cause or "Unschedulable", nominated=nominated)

    async def _update_status(self, pod: PodInfo, message: str, *, cause: str, nominated: str) -> None:
        """Write the PodScheduled condition, its cause and the nominated node to the pod's status."""
        status: dict[str, object] = {}
        known = find_condition(pod.pod.status.conditions, "PodScheduled")
        generation = pod.pod.metadata.generation
        desired = ("False", "Unschedulable", message, generation)
        if known is None or (known.status, known.reason, known.message, known.observed_generation) != desired:
            since = format_time(self._clock())
            if known is not None and known.status == "False":
                since = known.last_transition_time
            condition = {
                "type": "PodScheduled",
                "status": "False",
                "reason": desired[1],
                "message": message,
                "lastTransitionTime": since,
                "observedGeneration": generation,
            }
            explanation = {"type": CAUSE, "status": "True", "reason": cause, "lastTransitionTime": since}
            status |= {"conditions": [condition, explanation], "observedGeneration": generation}
        if nominated and nominated != pod.pod.status.nominated_node_name:
            status["nominatedNodeName"] = nominated
        if status:
            patch = {"metadata": {"uid": pod.uid}, "status": status}
            await self._client.patch(
                core.PODS, pod.key, patch, kind=STRATEGIC_MERGE_PATCH, subresource="status"
            )

    def _should_schedule(self, pod: core_v1.Pod) -> bool:
        """Return True if a pod is ready to be scheduled by this scheduler.

        The pod's `schedulerName` must match one of the scheduler's profiles. The pod must also have no
        scheduling gates, not be terminating, and have all its ResourceClaims generated.
        """
        return (
            (pod.spec.scheduler_name or DEFAULT_SCHEDULER) in self._profiles
            and not pod.spec.scheduling_gates
            and not pod.metadata.deletion_timestamp
            and are_claims_generated(pod)
        )


def _profile(pod: PodInfo) -> str:
    return pod.pod.spec.scheduler_name or DEFAULT_SCHEDULER
