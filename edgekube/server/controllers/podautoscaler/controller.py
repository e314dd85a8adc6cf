"""Scales the target of each HorizontalPodAutoscaler based on its metrics."""

import dataclasses
from collections.abc import Iterable
from dataclasses import dataclass, field

import msgspec

from edgekube.api.edge.offline_pods import offline_reason
from edgekube.api.edge.offline_policy import REPLACEABLE
from edgekube.api.errors import StatusError
from edgekube.api.helpers.mirror_pods import is_mirror_pod
from edgekube.api.kinds import autoscaling_v2 as autoscaling
from edgekube.api.kinds import core_v1 as core
from edgekube.api.resource import Key, Resource, key_of
from edgekube.api.selectors import parse_labels
from edgekube.api.types import autoscaling_v1 as v1
from edgekube.api.types import autoscaling_v2 as v2
from edgekube.api.types import core_v1
from edgekube.client.control.index import namespace_of
from edgekube.client.control.reconcile import Controller
from edgekube.client.control.writer import ObjectWriter
from edgekube.server.controllers.context import ControllerContext
from edgekube.server.controllers.podautoscaler.metrics_client import MetricsClient, ScaleTarget
from edgekube.server.controllers.podautoscaler.plan import (
    Plan,
    ScalingHistory,
    after_rescale,
    is_paused,
    plan,
    with_failed_scale,
)

WORKERS = 5
SYNC_PERIOD_SECONDS = 15.0
"""The interval between evaluations (--horizontal-pod-autoscaler-sync-period in Kubernetes)."""


@dataclass(frozen=True, slots=True)
class _LastSync:
    """An autoscaler's scaling history and the time of its last evaluation on the monotonic clock."""

    uid: str = ""
    generation: int | None = None
    time: float = -SYNC_PERIOD_SECONDS
    history: ScalingHistory = field(default_factory=ScalingHistory)


class HorizontalPodAutoscalerReconciler:
    """Periodically evaluates each HorizontalPodAutoscaler and scales its target."""

    def __init__(self, context: ControllerContext) -> None:
        self.autoscalers = context.informers.of(autoscaling.HORIZONTAL_POD_AUTOSCALERS)
        self._client = context.client
        self._scheme = context.options.scheme
        self._pods = context.informers.index(core.PODS, namespace_of)
        self._writer = ObjectWriter(context.client, self.autoscalers)
        self._clock = context.clock
        self._tick = context.tick
        self._times = context.recorded_times()
        self._events = context.events.recorder("horizontal-pod-autoscaler")
        self._metrics = MetricsClient(context.client, self._scheme)
        self._last_sync: dict[Key, _LastSync] = {}

    async def reconcile(self, key: Key) -> float | None:
        """Evaluate one autoscaler if a sync period has passed or if its spec has changed."""
        owner = self.autoscalers.get(key)
        if owner is None or owner.metadata.deletion_timestamp:
            self._last_sync.pop(key, None)
            return None
        last_sync = self._last_sync.get(key, _LastSync())
        now = self._tick()
        is_unchanged = (last_sync.uid, last_sync.generation) == (
            owner.metadata.uid,
            owner.metadata.generation,
        )
        if is_unchanged and now - last_sync.time < SYNC_PERIOD_SECONDS:
            return SYNC_PERIOD_SECONDS - (now - last_sync.time)
        if last_sync.uid != owner.metadata.uid:
            last_sync = _LastSync()
        self._last_sync[key] = _LastSync(
            owner.metadata.uid, owner.metadata.generation, now, last_sync.history
        )
        await self._evaluate(owner)
        return SYNC_PERIOD_SECONDS

    async def _evaluate(self, owner: v2.HorizontalPodAutoscaler) -> None:
        target_ref = owner.spec.scale_target_ref
        namespace = owner.metadata.namespace
        target_resource = self._scheme.by_kind(target_ref.api_version or "v1", target_ref.kind)
        if target_resource is None:
            await self._report_get_scale_failure(
                owner, f'no matches for kind "{target_ref.kind}" in group "{target_ref.api_version}"'
            )
            return
        resource = dataclasses.replace(target_resource, type=v1.Scale)
        try:
            scale = await self._client.get(resource, Key(namespace, target_ref.name), subresource="scale")
        except StatusError as error:
            await self._report_get_scale_failure(owner, str(error))
            return
        await self._update_replicas(owner, scale, resource)

    async def _report_get_scale_failure(self, owner: v2.HorizontalPodAutoscaler, cause: str) -> None:
        self._events.warning(owner, "FailedGetScale", cause)
        text = f"the HPA controller was unable to get the target's current scale: {cause}"
        await self._writer.update_status(
            owner, with_failed_scale(owner, self._clock(), "FailedGetScale", text)
        )

    async def _update_replicas(
        self, owner: v2.HorizontalPodAutoscaler, scale: v1.Scale, resource: Resource[v1.Scale]
    ) -> None:
        now = self._clock()
        current = scale.spec.replicas or 0
        selector = scale.status.selector if scale.status else ""
        target = ScaleTarget(
            owner,
            tuple(self._selected_pods(owner.metadata.namespace, selector)),
            selector,
            current,
            scale.status.replicas if scale.status else 0,
            now,
        )
        low = 1 if owner.spec.min_replicas is None else owner.spec.min_replicas
        readings = []
        if low <= current <= owner.spec.max_replicas and not is_paused(owner, current):
            readings = [await self._metrics.read(target, metric) for metric in owner.spec.metrics]
        key = key_of(owner)
        history = self._last_sync[key].history.with_adjusted_times(self._times.place)
        planned = plan(owner, current, readings, history, now)
        for warning in planned.warnings:
            self._events.warning(owner, *warning)
        if planned.desired != current:
            planned = await self._scale(owner, scale, resource, planned=planned, current=current)
        self._last_sync[key] = dataclasses.replace(self._last_sync[key], history=planned.history)
        await self._writer.update_status(owner, planned.status)

    async def _scale(
        self,
        owner: v2.HorizontalPodAutoscaler,
        scale: v1.Scale,
        resource: Resource[v1.Scale],
        *,
        planned: Plan,
        current: int,
    ) -> Plan:
        desired = msgspec.structs.replace(scale, spec=v1.ScaleSpec(replicas=planned.desired))
        try:
            await self._client.update(resource, desired, subresource="scale")
        except StatusError as error:
            self._events.warning(
                owner,
                "FailedRescale",
                f"New size: {planned.desired}; reason: {planned.reason}; error: {error}",
            )
            failed = with_failed_scale(owner, self._clock(), "FailedUpdateScale", str(error))
            await self._writer.update_status(owner, failed)
            raise
        self._events.normal(
            owner, "SuccessfulRescale", f"New size: {planned.desired}; reason: {planned.reason}"
        )
        return after_rescale(planned, current, self._clock())

    def _selected_pods(self, namespace: str, selector: str) -> Iterable[core_v1.Pod]:
        """Return the pods that an autoscaler's label selector matches.

        Mirror pods are left out. A pod on an offline node is also left out if its workload is allowed to
        create a replacement for it.
        """
        if not selector:
            return []
        matcher = parse_labels(selector)
        return [
            pod
            for pod in self._pods.of(namespace)
            if matcher.matches(pod.metadata.labels)
            and not is_mirror_pod(pod)
            and offline_reason(pod) != REPLACEABLE
        ]


def build(context: ControllerContext) -> Controller[Key]:
    """Create the HorizontalPodAutoscaler controller."""
    reconciler = HorizontalPodAutoscalerReconciler(context)
    controller = Controller("horizontal-pod-autoscaler", reconciler, workers=WORKERS)
    controller.watch(reconciler.autoscalers, lambda owner: [key_of(owner)])
    controller.wait_for(context.informers.of(core.PODS))
    return controller
