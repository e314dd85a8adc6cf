"""Plan of a HorizontalPodAutoscaler: desired replicas and status from its metrics. Pure."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace

import msgspec

from edgekube.api.helpers.conditions import find_condition
from edgekube.api.types import autoscaling_v2 as v2
from edgekube.controllers.podautoscaler.behavior import (
    ReplicaDecision,
    ReplicaSample,
    ScalingRules,
    limit_rate,
    scaling_rules,
    stabilize,
)
from edgekube.controllers.podautoscaler.replica_calculator import MetricUnavailable
from edgekube.lib.clock import format_time

SCALED_TO_ZERO = "ScaledToZero"
ABLE = "AbleToScale"
ACTIVE = "ScalingActive"
LIMITED = "ScalingLimited"


@dataclass(frozen=True, slots=True)
class ScalingHistory:
    """Recent recommendations and changes, for spec.behavior; in memory only, as in Kubernetes."""

    recommendations: tuple[ReplicaSample, ...] = ()
    changes: tuple[ReplicaSample, ...] = ()

    def placed(self, place: Callable[[float], float]) -> "ScalingHistory":
        """Return the history with its times moved: the clock was set."""
        return ScalingHistory(
            tuple(replace(sample, time=place(sample.time)) for sample in self.recommendations),
            tuple(replace(sample, time=place(sample.time)) for sample in self.changes),
        )

    def since(self, time: float) -> "ScalingHistory":
        """Return the history without entries older than `time`."""
        return ScalingHistory(
            tuple(m for m in self.recommendations if m.time > time),
            tuple(m for m in self.changes if m.time > time),
        )


@dataclass(frozen=True, slots=True)
class MetricResult:
    """Replicas that one metric recommends, and its entry in the status."""

    replicas: int
    name: str
    status: v2.MetricStatus


@dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    """The desired replicas (unchanged if equal to the current number), the status and the new history."""

    desired: int
    status: v2.HorizontalPodAutoscalerStatus
    history: ScalingHistory
    reason: str = ""
    """Why the number of replicas changes."""
    warnings: tuple[tuple[str, str], ...] = ()
    """Reasons and messages of warning events."""


@dataclass(slots=True)
class _Conditions:
    """Conditions while the new status is computed; lastTransitionTime changes only with the status."""

    old: Sequence[v2.HorizontalPodAutoscalerCondition]
    now: float
    found: dict[str, v2.HorizontalPodAutoscalerCondition] = field(default_factory=dict)

    def set(self, kind: str, status: str, reason: str, message: str) -> None:
        """Set a condition."""
        before = find_condition(self.old, kind)
        since = before.last_transition_time if before and before.status == status else format_time(self.now)
        self.found[kind] = v2.HorizontalPodAutoscalerCondition(
            type=kind, status=status, reason=reason, message=message, last_transition_time=since
        )

    def all(self) -> tuple[v2.HorizontalPodAutoscalerCondition, ...]:
        """Return all conditions, the old ones that were not set included."""
        kept = {c.type: c for c in self.old}
        return tuple((kept | self.found).values())


def with_failed_scale(
    owner: v2.HorizontalPodAutoscaler, now: float, reason: str, message: str
) -> v2.HorizontalPodAutoscalerStatus:
    """Return the status when the target's scale could not be read."""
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
    """Plan one evaluation; `current` is the target's spec.replicas."""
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
    good = [reading for reading in readings if isinstance(reading, MetricResult)]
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
        wanted, reason, warnings = _highest_recommendation(readings, good, current, conditions)
        desired = current
        if wanted is not None:
            desired, history = _apply_behavior(
                wanted, rules, history, conditions, current=current, low=low, high=high, now=now
            )
    status = v2.HorizontalPodAutoscalerStatus(
        conditions=conditions.all(),
        current_metrics=tuple(r.status for r in good) or old.current_metrics,
        current_replicas=current,
        desired_replicas=desired,
        last_scale_time=old.last_scale_time,
        observed_generation=owner.metadata.generation,
    )
    return Plan(desired=desired, status=status, history=history, reason=reason, warnings=warnings)


def is_paused(owner: v2.HorizontalPodAutoscaler, current: int) -> bool:
    """Tell whether somebody other than the autoscaler scaled the target to zero, where it then stays (KEP-2021)."""
    conditions = owner.status.conditions if owner.status else ()
    return not current and all((one.type, one.status) != (SCALED_TO_ZERO, "True") for one in conditions)


def after_rescale(decided: Plan, current: int, now: float) -> Plan:
    """Return the plan after the target's scale was updated."""
    conditions = _Conditions(decided.status.conditions, now)
    conditions.set(
        ABLE,
        "True",
        "SucceededRescale",
        f"the HPA controller was able to update the target scale to {decided.desired}",
    )
    if not decided.desired:
        conditions.set(
            SCALED_TO_ZERO, "True", SCALED_TO_ZERO, "the HPA controller scaled the workload to zero"
        )
    status = msgspec.structs.replace(
        decided.status,
        conditions=conditions.all(),
        last_scale_time=format_time(now),
        current_replicas=current,
    )
    change = ReplicaSample(now, decided.desired - current)
    history = ScalingHistory(decided.history.recommendations, (*decided.history.changes, change))
    return Plan(desired=decided.desired, status=status, history=history, reason=decided.reason)


def _highest_recommendation(
    readings: Sequence[MetricResult | MetricUnavailable],
    good: Sequence[MetricResult],
    current: int,
    conditions: _Conditions,
) -> tuple[int | None, str, tuple[tuple[str, str], ...]]:
    """Return the highest recommendation of all metrics; an unavailable metric prevents scaling down."""
    bad = [reading for reading in readings if isinstance(reading, MetricUnavailable)]
    each = tuple((metric.reason, str(metric)) for metric in bad)
    best = max(good, key=lambda reading: reading.replicas, default=None)
    if best is None or (bad and best.replicas < current):
        first = bad[0] if bad else MetricUnavailable("no metrics", "InvalidMetrics")
        conditions.set(
            ACTIVE, "False", first.reason, f"the HPA was unable to compute the replica count: {first}"
        )
        value = f"failed to get {first.value}: " if first.value else ""
        text = f"invalid metrics ({len(bad)} invalid out of {len(readings)}), first error is: {value}{first}"
        return None, "", (*each, ("FailedComputeMetricsReplicas", text))
    conditions.set(
        ACTIVE,
        "True",
        "ValidMetricFound",
        f"the HPA was able to successfully calculate a replica count from {best.name}",
    )
    reason = f"{best.name} above target" if best.replicas > current else "All metrics below target"
    return best.replicas, reason, each


def _apply_behavior(
    wanted: int,
    rules: ScalingRules,
    history: ScalingHistory,
    conditions: _Conditions,
    *,
    current: int,
    low: int,
    high: int,
    now: float,
) -> tuple[int, ScalingHistory]:
    # After a restart the current number counts as recommended, so that the target is not scaled down at once.
    advised = history.recommendations or (ReplicaSample(now, current),)
    calm = stabilize(wanted, rules, advised, current=current, now=now)
    if calm.reason:
        conditions.set(ABLE, "True", calm.reason, calm.message)
    else:
        conditions.set(ABLE, "True", "ReadyForNewScale", "recommended size matches current size")
    final = limit_rate(calm.replicas, rules, history.changes, current=current, low=low, high=high, now=now)
    final = _within_bounds(final, low, high)
    if final.reason:
        conditions.set(LIMITED, "True", final.reason, final.message)
    else:
        conditions.set(
            LIMITED, "False", "DesiredWithinRange", "the desired count is within the acceptable range"
        )
    return final.replicas, ScalingHistory((*advised, ReplicaSample(now, wanted)), history.changes)


def _within_bounds(decision: ReplicaDecision, low: int, high: int) -> ReplicaDecision:
    return ReplicaDecision(max(low, min(high, decision.replicas)), decision.reason, decision.message)
