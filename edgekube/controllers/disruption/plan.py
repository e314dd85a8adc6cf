"""Plan of a PodDisruptionBudget: how many disruptions it allows. Pure."""

from collections.abc import Sequence
from dataclasses import dataclass

from edgekube.api.helpers.conditions import find_condition
from edgekube.api.intstr import scaled
from edgekube.api.types import core_v1, meta_v1, policy_v1
from edgekube.controllers.pods import ready_since
from edgekube.lib.clock import ParseTime, format_time, parse_time

DELETION_TIMEOUT_SECONDS = 120.0
"""Time after an eviction until a pod that still exists counts as healthy again."""
ALLOWED = "DisruptionAllowed"


@dataclass(frozen=True, slots=True)
class DesiredHealthy:
    """The status' expectedPods and desiredHealthy."""

    expected_pods: int
    healthy: int


@dataclass(frozen=True, slots=True)
class Plan:
    """The new status, and pods whose eviction did not happen in time."""

    status: policy_v1.PodDisruptionBudgetStatus
    not_deleted: tuple[core_v1.Pod, ...]
    requeue_after: float | None


def needs_scale(spec: policy_v1.PodDisruptionBudgetSpec) -> bool:
    """Tell whether the budget depends on the scale of the pods' controllers."""
    return spec.max_unavailable is not None or isinstance(spec.min_available, str)


def desired_healthy(spec: policy_v1.PodDisruptionBudgetSpec, *, pods: int, scale: int) -> DesiredHealthy:
    """Return how many of `pods`, or of the expected `scale`, have to be healthy."""
    if spec.max_unavailable is not None:
        return DesiredHealthy(scale, max(scale - scaled(spec.max_unavailable, scale, round_up=True), 0))
    if isinstance(spec.min_available, str):
        return DesiredHealthy(scale, scaled(spec.min_available, scale, round_up=True))
    return (
        DesiredHealthy(pods, spec.min_available) if spec.min_available is not None else DesiredHealthy(0, 0)
    )


def plan(
    budget: policy_v1.PodDisruptionBudget,
    pods: Sequence[core_v1.Pod],
    aim: DesiredHealthy,
    *,
    now: float,
    parse: ParseTime = parse_time,
) -> Plan:
    """Plan the new status; `parse` reads when pods were evicted."""
    pending, late, waits = _disrupted(budget, pods, now, parse)
    healthy = sum(
        1
        for pod in pods
        if not pod.metadata.deletion_timestamp
        and pod.metadata.name not in pending
        and ready_since(pod) is not None
    )
    allowed = max(healthy - aim.healthy, 0) if aim.expected_pods > 0 else 0
    status = policy_v1.PodDisruptionBudgetStatus(
        current_healthy=healthy,
        desired_healthy=aim.healthy,
        expected_pods=aim.expected_pods,
        disruptions_allowed=allowed,
        disrupted_pods=pending,
        observed_generation=budget.metadata.generation,
        conditions=_conditions(budget, allowed, now),
    )
    return Plan(status, late, min(waits, default=None))


def with_sync_failed(
    budget: policy_v1.PodDisruptionBudget, why: str, *, now: float
) -> policy_v1.PodDisruptionBudgetStatus:
    """Return the status when the scale is unknown: no disruption is allowed."""
    old = budget.status
    condition = _condition(budget, "False", "SyncFailed", message=why, now=now)
    return policy_v1.PodDisruptionBudgetStatus(
        current_healthy=old.current_healthy,
        desired_healthy=old.desired_healthy,
        expected_pods=old.expected_pods,
        disruptions_allowed=0,
        disrupted_pods=old.disrupted_pods,
        observed_generation=budget.metadata.generation,
        conditions=(*(c for c in old.conditions if c.type != ALLOWED), condition),
    )


def _disrupted(
    budget: policy_v1.PodDisruptionBudget, pods: Sequence[core_v1.Pod], now: float, parse: ParseTime
) -> tuple[dict[str, str], tuple[core_v1.Pod, ...], list[float]]:
    pending: dict[str, str] = {}
    late = []
    waits = []
    for pod in pods:
        evicted = budget.status.disrupted_pods.get(pod.metadata.name)
        if evicted is None or pod.metadata.deletion_timestamp:
            continue
        if parse(pod.metadata.creation_timestamp) > parse(evicted):
            # A StatefulSet has made it anew under the name of the evicted one.
            continue
        left = parse(evicted) + DELETION_TIMEOUT_SECONDS - now
        if left <= 0:
            late.append(pod)
        else:
            pending[pod.metadata.name] = evicted
            waits.append(left)
    return pending, tuple(late), waits


def _conditions(
    budget: policy_v1.PodDisruptionBudget, allowed: int, now: float
) -> tuple[meta_v1.Condition, ...]:
    status, reason = ("True", "SufficientPods") if allowed else ("False", "InsufficientPods")
    others = [c for c in budget.status.conditions if c.type != ALLOWED]
    return (*others, _condition(budget, status, reason, message="", now=now))


def _condition(
    budget: policy_v1.PodDisruptionBudget, status: str, reason: str, *, message: str, now: float
) -> meta_v1.Condition:
    before = find_condition(budget.status.conditions, ALLOWED)
    same = before is not None and before.status == status
    since = before.last_transition_time if before is not None and same else format_time(now)
    return meta_v1.Condition(
        type=ALLOWED,
        status=status,
        reason=reason,
        message=message,
        last_transition_time=since,
        observed_generation=budget.metadata.generation,
    )
