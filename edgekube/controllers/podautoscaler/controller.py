"""HorizontalPodAutoscaler controller: reads the target's scale and metrics, and updates the scale."""

import dataclasses
from collections.abc import Iterable
from dataclasses import dataclass, field

import msgspec

from edgekube.api.edge.offline_pods import cut_off_reason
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
from edgekube.control.index import namespace_of
from edgekube.control.reconcile import Controller
from edgekube.control.writer import ObjectWriter
from edgekube.controllers.context import ControllerContext
from edgekube.controllers.podautoscaler.metrics_client import MetricsClient, ScaleTarget
from edgekube.controllers.podautoscaler.plan import (
    Plan,
    ScalingHistory,
    after_rescale,
    is_paused,
    plan,
    with_failed_scale,
)

WORKERS = 5
SYNC_PERIOD_SECONDS = 15.0
"""Time between two evaluations (--horizontal-pod-autoscaler-sync-period)."""


@dataclass(frozen=True, slots=True)
class _LastSync:
    """Last evaluation of an autoscaler (monotonic seconds) and its history."""

    uid: str = ""
    generation: int | None = None
    time: float = -SYNC_PERIOD_SECONDS
    history: ScalingHistory = field(default_factory=ScalingHistory)


class HorizontalPodAutoscalerReconciler:
    """Scales each target by its metrics."""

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
        self._readings = MetricsClient(context.client, self._scheme)
        self._seen: dict[Key, _LastSync] = {}

    async def reconcile(self, key: Key) -> float | None:
        """Evaluate one autoscaler, once a period however often it changes."""
        owner = self.autoscalers.get(key)
        if owner is None or owner.metadata.deletion_timestamp:
            self._seen.pop(key, None)
            return None
        seen = self._seen.get(key, _LastSync())
        now = self._tick()
        same = (seen.uid, seen.generation) == (owner.metadata.uid, owner.metadata.generation)
        if same and now - seen.time < SYNC_PERIOD_SECONDS:
            return SYNC_PERIOD_SECONDS - (now - seen.time)
        if seen.uid != owner.metadata.uid:
            seen = _LastSync()
        self._seen[key] = _LastSync(owner.metadata.uid, owner.metadata.generation, now, seen.history)
        await self._evaluate(owner)
        return SYNC_PERIOD_SECONDS

    async def _evaluate(self, owner: v2.HorizontalPodAutoscaler) -> None:
        about = owner.spec.scale_target_ref
        namespace = owner.metadata.namespace
        row = self._scheme.by_kind(about.api_version or "v1", about.kind)
        if row is None:
            await self._failed(owner, f'no matches for kind "{about.kind}" in group "{about.api_version}"')
            return
        resource = dataclasses.replace(row, type=v1.Scale)
        try:
            scale = await self._client.get(resource, Key(namespace, about.name), subresource="scale")
        except StatusError as error:
            await self._failed(owner, str(error))
            return
        await self._update_replicas(owner, scale, resource)

    async def _failed(self, owner: v2.HorizontalPodAutoscaler, why: str) -> None:
        self._events.warning(owner, "FailedGetScale", why)
        text = f"the HPA controller was unable to get the target's current scale: {why}"
        await self._write(owner, with_failed_scale(owner, self._clock(), "FailedGetScale", text))

    async def _update_replicas(
        self, owner: v2.HorizontalPodAutoscaler, scale: v1.Scale, row: Resource[v1.Scale]
    ) -> None:
        now = self._clock()
        current = scale.spec.replicas or 0
        selector = scale.status.selector if scale.status else ""
        target = ScaleTarget(
            owner,
            tuple(self._matching(owner.metadata.namespace, selector)),
            selector,
            current,
            scale.status.replicas if scale.status else 0,
            now,
        )
        low = 1 if owner.spec.min_replicas is None else owner.spec.min_replicas
        readings = []
        if low <= current <= owner.spec.max_replicas and not is_paused(owner, current):
            readings = [await self._readings.read(target, metric) for metric in owner.spec.metrics]
        key = key_of(owner)
        history = self._seen[key].history.placed(self._times.place)
        decided = plan(owner, current, readings, history, now)
        for warning in decided.warnings:
            self._events.warning(owner, *warning)
        if decided.desired != current:
            decided = await self._scale(owner, scale, row, decided=decided, current=current)
        self._seen[key] = dataclasses.replace(self._seen[key], history=decided.history)
        await self._write(owner, decided.status)

    async def _scale(
        self,
        owner: v2.HorizontalPodAutoscaler,
        scale: v1.Scale,
        row: Resource[v1.Scale],
        *,
        decided: Plan,
        current: int,
    ) -> Plan:
        wanted = msgspec.structs.replace(scale, spec=v1.ScaleSpec(replicas=decided.desired))
        try:
            await self._client.update(row, wanted, subresource="scale")
        except StatusError as error:
            self._events.warning(
                owner,
                "FailedRescale",
                f"New size: {decided.desired}; reason: {decided.reason}; error: {error}",
            )
            raise
        self._events.normal(
            owner, "SuccessfulRescale", f"New size: {decided.desired}; reason: {decided.reason}"
        )
        return after_rescale(decided, current, self._clock())

    def _matching(self, namespace: str, selector: str) -> Iterable[core_v1.Pod]:
        """Return the pods that the selector matches, except pods of offline nodes that already have a replacement."""
        if not selector:
            return []
        wanted = parse_labels(selector)
        return [
            pod
            for pod in self._pods.of(namespace)
            if wanted.matches(pod.metadata.labels)
            and not is_mirror_pod(pod)
            and cut_off_reason(pod) != REPLACEABLE
        ]

    async def _write(
        self, owner: v2.HorizontalPodAutoscaler, status: v2.HorizontalPodAutoscalerStatus
    ) -> None:
        if status != owner.status:
            await self._writer.update(msgspec.structs.replace(owner, status=status), subresource="status")


def build(context: ControllerContext) -> Controller[Key]:
    """Return the controller."""
    logic = HorizontalPodAutoscalerReconciler(context)
    controller = Controller("horizontal-pod-autoscaler", logic, workers=WORKERS)
    controller.watch(logic.autoscalers, lambda owner: [key_of(owner)])
    controller.wait_for(context.informers.of(core.PODS))
    return controller
