"""Carry out a preemption by evicting lower-priority pods and nominating their node."""

from collections.abc import Iterable

from edgekube.api.errors import Conflict, NotFound
from edgekube.api.helpers.disruption_target import disruption_status
from edgekube.api.kinds import core_v1 as core
from edgekube.api.kinds import policy_v1 as policy
from edgekube.api.types import policy_v1
from edgekube.client.control.events import EventRecorder
from edgekube.client.control.informer import Informers
from edgekube.client.typed import MERGE_PATCH, STRATEGIC_MERGE_PATCH, Client
from edgekube.lib.clock import Clock
from edgekube.server.scheduler.cache import SchedulerCache
from edgekube.server.scheduler.node_info import PodInfo
from edgekube.server.scheduler.plugins import Plugins
from edgekube.server.scheduler.preemption import (
    TERMINATING_VICTIMS,
    Preemption,
    find_preemption,
    has_terminating_victims,
)
from edgekube.server.scheduler.schedule_pod import Unschedulable


class Preemptor:
    """Finds and carries out preemptions for unschedulable pods."""

    def __init__(
        self,
        client: Client,
        informers: Informers,
        cache: SchedulerCache,
        *,
        clock: Clock,
        events: EventRecorder,
    ) -> None:
        self._client = client
        self._cache = cache
        self._clock = clock
        self._events = events
        self._budgets: Iterable[policy_v1.PodDisruptionBudget] = informers.of(policy.POD_DISRUPTION_BUDGETS)

    def find_preemption(
        self, pod: PodInfo, failure: Unschedulable, plugins: Plugins
    ) -> tuple[str, Preemption | None]:
        """Look for a preemption that would make a pod schedulable.

        Args:
            pod: The unschedulable pod.
            failure: The result of the failed scheduling attempt.
            plugins: The plugins of the pod's scheduler profile.

        Returns:
            The message for the pod's PodScheduled condition, and the preemption or None.
        """
        if not failure.candidates or pod.pod.spec.preemption_policy == "Never":
            return str(failure), None
        snapshot = self._cache.snapshot()
        if has_terminating_victims(pod, snapshot):
            return f"{failure.message} preemption: {TERMINATING_VICTIMS}", None
        found = find_preemption(pod, snapshot, plugins, candidates=failure.candidates, budgets=self._budgets)
        return (str(failure), None) if found is None else (failure.message, found)

    async def preempt(self, pod: PodInfo, preemption: Preemption) -> None:
        """Evict the pods chosen for preemption, and nominate their node for `pod`.

        Lower-priority pods that were nominated for the same node lose their nomination.
        """
        for other in self._cache.nominated(preemption.node):
            if other.priority < pod.priority:
                self._cache.nominate(other, "")
                await self._patch(other, {"nominatedNodeName": None}, MERGE_PATCH)
        self._cache.nominate(pod, preemption.node)
        for victim in preemption.victims:
            if not victim.pod.metadata.deletion_timestamp:
                await self._evict(victim, pod, preemption.node)

    async def _evict(self, victim: PodInfo, pod: PodInfo, node: str) -> None:
        name = pod.pod.spec.scheduler_name or "default-scheduler"
        message = f"{name}: preempting to accommodate a higher priority pod"
        status = disruption_status(victim.pod, "PreemptionByScheduler", message=message, now=self._clock())
        await self._patch(victim, status, STRATEGIC_MERGE_PATCH)
        try:
            await self._client.delete(core.PODS, victim.key, uid=victim.uid)
        except (NotFound, Conflict):
            return
        self._events.normal(victim.pod, "Preempted", f"Preempted by pod {pod.uid} on node {node}")

    async def _patch(self, pod: PodInfo, status: dict[str, object], kind: str) -> None:
        patch = {"metadata": {"uid": pod.uid}, "status": status}
        try:
            await self._client.patch(core.PODS, pod.key, patch, kind=kind, subresource="status")
        except (NotFound, Conflict):
            return
