"""Scheduler: takes pods from the queue, selects a node and binds them; several bindings run at once."""

import asyncio
import logging
import time
from collections.abc import Mapping

from edgekube.api.edge.resource_claims import are_claims_generated, pod_resource_claims
from edgekube.api.errors import Conflict, NotFound, StatusError
from edgekube.api.helpers.conditions import find_condition
from edgekube.api.kinds import core_v1 as core
from edgekube.api.types import core_v1, meta_v1
from edgekube.client.base import Unreachable
from edgekube.client.typed import STRATEGIC_MERGE_PATCH, Client
from edgekube.control.events import EventBroadcaster
from edgekube.control.informer import Informers
from edgekube.lib.clock import Clock, format_time
from edgekube.lib.rate_limit import FloodGate
from edgekube.lib.time_budget import TimeBudget
from edgekube.scheduler.cache import SchedulerCache
from edgekube.scheduler.devices.allocator import AllocationError
from edgekube.scheduler.devices.binder import ClaimBinder
from edgekube.scheduler.devices.selectors import precompile_selectors
from edgekube.scheduler.equivalence_cache import EquivalenceCache
from edgekube.scheduler.event_handlers import EventHandlers
from edgekube.scheduler.node_info import NodeInfo, PodInfo
from edgekube.scheduler.plugins import Plugins, installed_plugins
from edgekube.scheduler.preemptor import Preemptor
from edgekube.scheduler.queue import SchedulingQueue
from edgekube.scheduler.schedule_pod import ScheduleResult, Unschedulable, schedule_pod
from edgekube.scheduler.volume_binder import VolumeBinder, VolumeBindingError
from edgekube.scheduler.volume_filters import VolumeBindings, bindings_for_node

log = logging.getLogger(__name__)

DEFAULT_SCHEDULER = "default-scheduler"
MAX_BINDINGS = 64
"""Concurrent bindings: those that wait for storage share one commit."""


class Scheduler:
    """
    Binds pods whose `schedulerName` is one of `profiles`. Run `run` while `informers` run.

    `profiles` are the plug-ins by scheduler name; without any, the installed ones as default-scheduler.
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
        self._profiles = profiles or {DEFAULT_SCHEDULER: installed_plugins()}
        self.queue = SchedulingQueue(self._profiles.values())
        self.cache = SchedulerCache()
        self._sink = EventBroadcaster(client, clock)
        self._events = {name: self._sink.recorder(name) for name in self._profiles}
        self._slots = asyncio.Semaphore(MAX_BINDINGS)
        self._successes = FloodGate(10, 400)
        """Limits the event Scheduled, which in a large rollout would displace all others."""
        self._start = 0
        self._budget = TimeBudget()
        self._memory = EquivalenceCache()
        self._follower = EventHandlers(informers, self.cache, self.queue, self._ours)
        self._binder = VolumeBinder(client, self.cache, self.queue, self._follower.storage_changed)
        self._claims = ClaimBinder(client, informers, state=self.cache.devices, queue=self.queue)
        self._preemptors = {
            name: Preemptor(client, informers, self.cache, clock=clock, events=events)
            for name, events in self._events.items()
        }

    async def run(self) -> None:
        """Schedule pods until cancelled."""
        await self._follower.start()
        async with asyncio.TaskGroup() as group:
            group.create_task(self._sink.run(), name="scheduler-events")
            while True:
                pod = await self.queue.get()
                await self._slots.acquire()
                group.create_task(self._schedule(pod, group), name=f"schedule-{pod.key}")

    def _decide(self, pod: PodInfo) -> ScheduleResult | Unschedulable:
        plugins = self._profiles[_profile(pod)]
        return schedule_pod(pod, self.cache.snapshot(), plugins, start=self._start, memory=self._memory)

    async def _schedule(self, pod: PodInfo, group: asyncio.TaskGroup) -> None:
        try:
            await self._budget.checkpoint()
            if claims := pod_resource_claims(pod.pod):
                await precompile_selectors(filter(None, map(self.cache.devices.claims.get, claims.values())))
            found = self._decide(pod)
            if isinstance(found, Unschedulable):
                await self._handle_unschedulable(pod, found)
                return
            self._start = (self._start + found.evaluated_nodes) % max(len(self.cache), 1)
            node = self.cache.node(found.node)
            wanted = (
                bindings_for_node(pod, node, self.cache.storage)
                if node and pod.pod.spec.volumes
                else VolumeBindings()
            )
            self.cache.assume(pod, found.node)
            if claims and node and not await self._reserve_claims(pod, node):
                return
            if wanted or (claims and self._claims.has_binding_conditions(pod)):
                # Making a volume or attaching a device may take minutes, which must not hold up the others.
                group.create_task(self._pre_bind(pod, found, wanted), name=f"pre-bind-{pod.key}")
            else:
                await self._bind(pod, found)
        except (StatusError, Unreachable) as error:
            log.warning("%s: %s", pod.key, error)
        except Exception:
            # The loop's one catch-all: a pod that breaks a plug-in must not stop the others.
            log.exception("%s", pod.key)
            self._failed(pod)
        finally:
            self._slots.release()

    async def _reserve_claims(self, pod: PodInfo, node: NodeInfo) -> bool:
        try:
            await self._claims.reserve(pod, node)
        except (AllocationError, StatusError, Unreachable) as error:
            self._failed(pod)
            self._events[_profile(pod)].warning(pod.pod, "FailedScheduling", f"allocating devices: {error}")
            return False
        return True

    async def _pre_bind(self, pod: PodInfo, found: ScheduleResult, wanted: VolumeBindings | None) -> None:
        try:
            if wanted:
                await self._binder.bind(pod, wanted, found.node)
            await self._claims.wait_until_ready(pod)
            await self._bind(pod, found)
        except (VolumeBindingError, AllocationError, StatusError, Unreachable) as error:
            self._failed(pod)
            self._events[_profile(pod)].warning(pod.pod, "FailedScheduling", str(error))

    async def _bind(self, pod: PodInfo, found: ScheduleResult) -> None:
        binding = core_v1.Binding(
            metadata=meta_v1.ObjectMeta(name=pod.key.name, namespace=pod.key.namespace, uid=pod.uid),
            target=core_v1.ObjectReference(kind="Node", name=found.node),
        )
        events = self._events[_profile(pod)]
        try:
            await self._client.post(core.PODS, pod.key, "binding", binding)
        except (NotFound, Conflict):
            # Gone, or bound by somebody else: the watch will say which.
            self._failed(pod)
        except (StatusError, Unreachable) as error:
            self._failed(pod)
            events.warning(pod.pod, "FailedScheduling", f"binding rejected: {error}")
        else:
            self.queue.mark_scheduled(pod.uid)
            if self._successes.take(time.monotonic()):
                events.normal(pod.pod, "Scheduled", f"Successfully assigned {pod.key} to {found.node}")

    def _failed(self, pod: PodInfo) -> None:
        self.cache.forget(pod.uid)
        self.queue.mark_failed(pod.uid)

    async def _handle_unschedulable(self, pod: PodInfo, why: Unschedulable) -> None:
        name = _profile(pod)
        preemptor = self._preemptors[name]
        message, preemption = preemptor.find_preemption(pod, why, self._profiles[name])
        # First asleep, then the victims go: their going must wake it.
        self.queue.mark_unschedulable(pod.uid, why.plugins)
        await self._claims.release(pod)
        if preemption is not None:
            await preemptor.preempt(pod, preemption)
        self._events[name].warning(pod.pod, "FailedScheduling", message)
        await self._update_status(pod, message, nominated=preemption.node if preemption else "")

    async def _update_status(self, pod: PodInfo, message: str, *, nominated: str) -> None:
        """Write the PodScheduled condition and the nominated node to the pod's status."""
        status: dict[str, object] = {}
        known = find_condition(pod.pod.status.conditions, "PodScheduled")
        generation = pod.pod.metadata.generation
        desired = ("False", "Unschedulable", message, generation)
        if known is None or (known.status, known.reason, known.message, known.observed_generation) != desired:
            since = format_time(self._clock())
            if known is not None and known.status == "False":
                since = known.last_transition_time
            told = {
                "type": "PodScheduled",
                "status": "False",
                "reason": desired[1],
                "message": message,
                "lastTransitionTime": since,
                "observedGeneration": generation,
            }
            status |= {"conditions": [told], "observedGeneration": generation}
        if nominated and nominated != pod.pod.status.nominated_node_name:
            status["nominatedNodeName"] = nominated
        if status:
            patch = {"metadata": {"uid": pod.uid}, "status": status}
            await self._client.patch(
                core.PODS, pod.key, patch, kind=STRATEGIC_MERGE_PATCH, subresource="status"
            )

    def _ours(self, pod: core_v1.Pod) -> bool:
        """Tell whether to schedule this pod: our schedulerName, no scheduling gates, its claims made, not terminating."""
        return (
            (pod.spec.scheduler_name or DEFAULT_SCHEDULER) in self._profiles
            and not pod.spec.scheduling_gates
            and not pod.metadata.deletion_timestamp
            and are_claims_generated(pod)
        )


def _profile(pod: PodInfo) -> str:
    return pod.pod.spec.scheduler_name or DEFAULT_SCHEDULER
