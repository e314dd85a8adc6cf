"""Applies the stabilization windows and rate limits in an autoscaler's `spec.behavior` (KEP-853)."""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from math import ceil

from edgekube.api.types import autoscaling_v2 as v2

DEFAULT_SCALE_UP = v2.HPAScalingRules(
    stabilization_window_seconds=0,
    select_policy="Max",
    policies=(
        v2.HPAScalingPolicy(type="Pods", value=4, period_seconds=15),
        v2.HPAScalingPolicy(type="Percent", value=100, period_seconds=15),
    ),
)
"""The default for `spec.behavior.scaleUp`."""
DEFAULT_SCALE_DOWN = v2.HPAScalingRules(
    stabilization_window_seconds=300,
    select_policy="Max",
    policies=(v2.HPAScalingPolicy(type="Percent", value=100, period_seconds=15),),
)
"""The default for `spec.behavior.scaleDown`."""


@dataclass(frozen=True, slots=True)
class ReplicaSample:
    """An autoscaler's recommended replica count, or a change that it made to the count.

    The time is in Unix seconds. A negative change means that the workload was scaled down.
    """

    time: float
    replicas: int


@dataclass(frozen=True, slots=True)
class ScalingRules:
    """A HorizontalPodAutoscaler's rules for scaling up and down, with defaults filled in."""

    up: v2.HPAScalingRules
    down: v2.HPAScalingRules

    @property
    def longest_window(self) -> float:
        """The seconds for which an autoscaler's replica recommendations and scale changes are kept."""
        periods = [p.period_seconds for rules in (self.up, self.down) for p in rules.policies]
        return max([_window(self.up), _window(self.down), *periods])


def scaling_rules(behavior: v2.HorizontalPodAutoscalerBehavior | None) -> ScalingRules:
    """Return spec.behavior with defaults filled in."""
    up = behavior.scale_up if behavior else None
    down = behavior.scale_down if behavior else None
    return ScalingRules(_with_defaults(up, DEFAULT_SCALE_UP), _with_defaults(down, DEFAULT_SCALE_DOWN))


def _with_defaults(rules: v2.HPAScalingRules | None, default: v2.HPAScalingRules) -> v2.HPAScalingRules:
    if rules is None:
        return default
    window = rules.stabilization_window_seconds
    return v2.HPAScalingRules(
        policies=rules.policies or default.policies,
        select_policy=rules.select_policy or default.select_policy,
        stabilization_window_seconds=default.stabilization_window_seconds if window is None else window,
        tolerance=rules.tolerance,
    )


@dataclass(frozen=True, slots=True)
class ReplicaDecision:
    """An autoscaler's replica count after a stabilization window or scaling limit was applied.

    `reason` and `message` are set only if the window or limit changed the count.
    """

    replicas: int
    reason: str = ""
    message: str = ""


def stabilize(
    desired: int, rules: ScalingRules, recommendations: Iterable[ReplicaSample], *, current: int, now: float
) -> ReplicaDecision:
    """Apply the stabilization windows to a recommended replica count.

    The target scales up only to the lowest recommendation in the `scaleUp` window, and down only to the
    highest in the `scaleDown` window. A short peak or dip in the metrics therefore changes nothing.

    Args:
        desired: The replica count that the metrics recommend now.
        rules: The autoscaler's scaling rules.
        recommendations: The earlier recommendations.
        current: The current replica count.
        now: The current time in Unix seconds.
    """
    recommendations = tuple(recommendations)
    lower_bound = min([desired, *_within(recommendations, now - _window(rules.up))])
    upper_bound = max([desired, *_within(recommendations, now - _window(rules.down))])
    pods = min(max(current, lower_bound), upper_bound)
    if pods > desired:
        return ReplicaDecision(pods, "ScaleDownStabilized", STABILIZED.format("higher", "highest"))
    if pods < desired:
        return ReplicaDecision(pods, "ScaleUpStabilized", STABILIZED.format("lower", "lowest"))
    return ReplicaDecision(pods)


STABILIZED = "recent recommendations were {} than current one, applying the {} recent recommendation"


def limit_rate(
    desired: int,
    rules: ScalingRules,
    changes: Sequence[ReplicaSample],
    *,
    current: int,
    low: int,
    high: int,
    now: float,
) -> ReplicaDecision:
    """Limit a replica count by the scaling policies and by the minimum and maximum.

    A policy allows a change of `value` pods or percent within `periodSeconds`. The change is measured from
    the size at the start of that period, which is the current size minus the changes made since.

    Args:
        desired: The replica count after stabilization.
        rules: The autoscaler's scaling rules.
        changes: The recent changes of the replica count.
        current: The current replica count.
        low: The autoscaler's `minReplicas`.
        high: The autoscaler's `maxReplicas`.
        now: The current time in Unix seconds.
    """
    if desired > current:
        rate_limit = current + _allowed_change(rules.up, changes, direction=1, current=current, now=now)
        upper_bound = min(high, rate_limit)
        if desired > upper_bound:
            return ReplicaDecision(upper_bound, *(TOO_FAST_UP if rate_limit < high else TOO_MANY))
    elif desired < current:
        rate_limit = current - _allowed_change(rules.down, changes, direction=-1, current=current, now=now)
        lower_bound = max(low, rate_limit)
        if desired < lower_bound:
            return ReplicaDecision(lower_bound, *(TOO_FAST_DOWN if rate_limit > low else TOO_FEW))
    return ReplicaDecision(desired)


TOO_FAST_UP = ("ScaleUpLimit", "the desired replica count is increasing faster than the maximum scale rate")
TOO_FAST_DOWN = (
    "ScaleDownLimit",
    "the desired replica count is decreasing faster than the maximum scale rate",
)
TOO_MANY = ("TooManyReplicas", "the desired replica count is more than the maximum replica count")
TOO_FEW = ("TooFewReplicas", "the desired replica count is less than the minimum replica count")


def _allowed_change(
    rules: v2.HPAScalingRules, changes: Sequence[ReplicaSample], *, direction: int, current: int, now: float
) -> int:
    """Return how many replicas may be added now if `direction` is 1, or removed if it is -1."""
    if rules.select_policy == "Disabled":
        return 0
    remaining = []
    for policy in rules.policies:
        changed = sum(_within(changes, now - policy.period_seconds))
        per_period = policy.value if policy.type == "Pods" else ceil((current - changed) * policy.value / 100)
        remaining.append(max(0, per_period - direction * changed))
    return min(remaining) if rules.select_policy == "Min" else max(remaining)


def _window(rules: v2.HPAScalingRules) -> float:
    return float(rules.stabilization_window_seconds or 0)


def _within(samples: Iterable[ReplicaSample], since: float) -> list[int]:
    return [sample.replicas for sample in samples if sample.time > since]
