"""Computes a HorizontalPodAutoscaler's desired replica count and status from its metrics.

The functions in this module do no I/O.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace

import msgspec

from edgekube.api.helpers.conditions import find_condition, has_condition
from edgekube.api.types import autoscaling_v2 as v2
from edgekube.lib.clock import format_time
from edgekube.server.controllers.podautoscaler.behavior import (
    ReplicaSample,
    ScalingRules,
    limit_rate,
    scaling_rules,
    stabilize,
)
from edgekube.server.controllers.podautoscaler.replica_calculator import MetricUnavailable

SCALED_TO_ZERO = "ScaledToZero"
ABLE = "AbleToScale"
ACTIVE = "ScalingActive"
LIMITED = "ScalingLimited"


@dataclass(frozen=True, slots=True)
class ScalingHistory:
    """An autoscaler's recent replica recommendations and scale changes.

    They are needed to apply `spec.behavior`. As in Kubernetes, the history is kept only in memory.
    """

    recommendations: tuple[ReplicaSample, ...] = ()
    changes: tuple[ReplicaSample, ...] = ()

    def with_adjusted_times(self, adjust: Callable[[float], float]) -> "ScalingHistory":
        """Return an autoscaler's scaling history, corrected for a jump of the wall clock.

        The function `adjust` is applied to each timestamp in the history.
        """
        return ScalingHistory(
            tuple(replace(sample, time=adjust(sample.time)) for sample in self.recommendations),
            tuple(replace(sample, time=adjust(sample.time)) for sample in self.changes),
        )

    def since(self, time: float) -> "ScalingHistory":
        """Return the autoscaler's scaling history without the entries from before `time`."""
        return ScalingHistory(
            tuple(m for m in self.recommendations if m.time > time),
            tuple(m for m in self.changes if m.time > time),
        )


@dataclass(frozen=True, slots=True)
class MetricResult:
    """The replica count that one metric recommends, and its entry in the autoscaler's status."""

    replicas: int
    name: str
    status: v2.MetricStatus


@dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    """An autoscaler's desired replica count, new status and updated scaling history."""

    desired: int
    status: v2.HorizontalPodAutoscalerStatus
    history: ScalingHistory
    reason: str = ""
    """The reason for changing the replica count."""
    warnings: tuple[tuple[str, str], ...] = ()
    """The warning events to record, as pairs of reason and message."""


@dataclass(slots=True)
class _Conditions:
    """Collects the conditions for an autoscaler's new status.

    A condition's `lastTransitionTime` changes only when its `status` value changes.
    """

    old: Sequence[v2.HorizontalPodAutoscalerCondition]
    now: float
    found: dict[str, v2.HorizontalPodAutoscalerCondition] = field(default_factory=dict)

    def set(self, kind: str, status: str, reason: str, message: str) -> None:
        """Set one condition in the HorizontalPodAutoscaler's new status.

        Args:
            kind: The type of the condition, such as "AbleToScale".
            status: "True" or "False". The previous transition time is kept if the status has not changed.
            reason: The reason in CamelCase, such as "ReadyForNewScale".
        """
        before = find_condition(self.old, kind)
        since = before.last_transition_time if before and before.status == status else format_time(self.now)
        self.found[kind] = v2.HorizontalPodAutoscalerCondition(
            type=kind, status=status, reason=reason, message=message, last_transition_time=since
        )

    def all(self) -> tuple[v2.HorizontalPodAutoscalerCondition, ...]:
        """Return the autoscaler's conditions, including those that this evaluation did not set."""
        previous = {c.type: c for c in self.old}
        return tuple((previous | self.found).values())


def with_failed_scale(
    owner: v2.HorizontalPodAutoscaler, now: float, reason: str, message: str
) -> v2.HorizontalPodAutoscalerStatus:
    """Return the status of an autoscaler whose target's scale could not be read or changed.

    Args:
        owner: The HorizontalPodAutoscaler.
        now: The current time in Unix seconds.
        reason: The reason for the AbleToScale condition.
        message: The message for that condition.
    """
    old = owner.status or v2.HorizontalPodAutoscalerStatus(desired_replicas=0)
    conditions = _Conditions(old.conditions, now)
    conditions.set(ABLE, "False", reason, message)
    return msgspec.structs.replace(
        old, conditions=conditions.all(), observed_generation=owner.metadata.generation
    )


def plan(
    owner: v2.HorizontalPodAutoscaler,
    current: int,
    readings: Sequence[MetricResult | MetricUnavailable],
    history: ScalingHistory,
    now: float,
) -> Plan:
    """Compute an autoscaler's desired replica count and new status.

    Args:
        owner: The HorizontalPodAutoscaler.
        current: The target's `spec.replicas`.
        readings: The result or the error for each of the autoscaler's metrics.
        history: The earlier recommendations and scale changes.
        now: The current time in Unix seconds.
    """
    old = owner.status or v2.HorizontalPodAutoscalerStatus(desired_replicas=0)
    low = 1 if owner.spec.min_replicas is None else owner.spec.min_replicas
    high = owner.spec.max_replicas
    rules = scaling_rules(owner.spec.behavior)
    history = history.since(now - rules.longest_window)
    conditions = _Conditions(old.conditions, now)
    conditions.set(
        ABLE, "True", "SucceededGetScale", "the HPA controller was able to get the target's current scale"
    )
    if current and not is_paused(owner, 0):
        conditions.set(SCALED_TO_ZERO, "False", "NotScaledToZero", "the workload has replicas")
    results = [reading for reading in readings if isinstance(reading, MetricResult)]
    warnings: tuple[tuple[str, str], ...] = ()
    reason = ""
    if is_paused(owner, current):
        desired = 0
        conditions.set(
            ACTIVE,
            "False",
            "ScalingDisabled",
            "scaling is disabled since the replica count of the target is zero",
        )
    elif current > high:
        desired = high
        reason = "Current number of replicas above Spec.MaxReplicas"
    elif current < low:
        desired = low
        reason = "Current number of replicas below Spec.MinReplicas"
    else:
        recommended, reason, warnings = _highest_recommendation(readings, results, current, conditions)
        desired = current
        if recommended is not None:
            desired, history = _apply_behavior(
                recommended, rules, history, conditions, current=current, low=low, high=high, now=now
            )
    status = v2.HorizontalPodAutoscalerStatus(
        conditions=conditions.all(),
        current_metrics=tuple(r.status for r in results) or old.current_metrics,
        current_replicas=current,
        desired_replicas=desired,
        last_scale_time=old.last_scale_time,
        observed_generation=owner.metadata.generation,
    )
    return Plan(desired=desired, status=status, history=history, reason=reason, warnings=warnings)


def is_paused(owner: v2.HorizontalPodAutoscaler, current: int) -> bool:
    """Return whether autoscaling is paused because something else scaled the target to zero (KEP-2021)."""
    conditions = owner.status.conditions if owner.status else ()
    return not current and not has_condition(conditions, SCALED_TO_ZERO)


def after_rescale(planned: Plan, current: int, now: float) -> Plan:
    """Return an autoscaler's evaluation result, updated after its target was scaled.

    The status and the scaling history in the result record the change.

    Args:
        planned: The result that was applied.
        current: The replica count before scaling.
        now: The current time in Unix seconds.
    """
    conditions = _Conditions(planned.status.conditions, now)
    conditions.set(
        ABLE,
        "True",
        "SucceededRescale",
        f"the HPA controller was able to update the target scale to {planned.desired}",
    )
    if not planned.desired:
        conditions.set(
            SCALED_TO_ZERO, "True", SCALED_TO_ZERO, "the HPA controller scaled the workload to zero"
        )
    status = msgspec.structs.replace(
        planned.status,
        conditions=conditions.all(),
        last_scale_time=format_time(now),
        current_replicas=current,
    )
    change = ReplicaSample(now, planned.desired - current)
    history = ScalingHistory(planned.history.recommendations, (*planned.history.changes, change))
    return Plan(desired=planned.desired, status=status, history=history, reason=planned.reason)


def _highest_recommendation(
    readings: Sequence[MetricResult | MetricUnavailable],
    results: Sequence[MetricResult],
    current: int,
    conditions: _Conditions,
) -> tuple[int | None, str, tuple[tuple[str, str], ...]]:
    """Return the highest replica count that any metric recommends, its reason, and warnings.

    Each warning is a pair of event reason and message. The replica count is None if no metric is available.
    It is also None if it would scale the target down while some metric is unavailable.
    """
    errors = [reading for reading in readings if isinstance(reading, MetricUnavailable)]
    warnings = tuple((metric.reason, str(metric)) for metric in errors)
    best = max(results, key=lambda reading: reading.replicas, default=None)
    if best is None or (errors and best.replicas < current):
        first = errors[0] if errors else MetricUnavailable("no metrics", "InvalidMetrics")
        conditions.set(
            ACTIVE, "False", first.reason, f"the HPA was unable to compute the replica count: {first}"
        )
        value = f"failed to get {first.value}: " if first.value else ""
        text = (
            f"invalid metrics ({len(errors)} invalid out of {len(readings)}), first error is: {value}{first}"
        )
        return None, "", (*warnings, ("FailedComputeMetricsReplicas", text))
    conditions.set(
        ACTIVE,
        "True",
        "ValidMetricFound",
        f"the HPA was able to successfully calculate a replica count from {best.name}",
    )
    reason = f"{best.name} above target" if best.replicas > current else "All metrics below target"
    return best.replicas, reason, warnings


def _apply_behavior(
    recommended: int,
    rules: ScalingRules,
    history: ScalingHistory,
    conditions: _Conditions,
    *,
    current: int,
    low: int,
    high: int,
    now: float,
) -> tuple[int, ScalingHistory]:
    # After a restart, treat the current count as a recommendation to avoid scaling down immediately.
    recommendations = history.recommendations or (ReplicaSample(now, current),)
    stabilized = stabilize(recommended, rules, recommendations, current=current, now=now)
    if stabilized.reason:
        conditions.set(ABLE, "True", stabilized.reason, stabilized.message)
    else:
        conditions.set(ABLE, "True", "ReadyForNewScale", "recommended size matches current size")
    final = limit_rate(
        stabilized.replicas, rules, history.changes, current=current, low=low, high=high, now=now
    )
    final = replace(final, replicas=max(low, min(high, final.replicas)))
    if final.reason:
        conditions.set(LIMITED, "True", final.reason, final.message)
    else:
        conditions.set(
            LIMITED, "False", "DesiredWithinRange", "the desired count is within the acceptable range"
        )
    return final.replicas, ScalingHistory(
        (*recommendations, ReplicaSample(now, recommended)), history.changes
    )
