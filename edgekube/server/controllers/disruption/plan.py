"""Computes how many disruptions a PodDisruptionBudget allows.

The functions in this module do no I/O.
"""

from collections.abc import Sequence
from dataclasses import dataclass

from msgspec import structs

from edgekube.api.helpers.conditions import find_condition
from edgekube.api.intstr import scaled
from edgekube.api.types import core_v1, meta_v1, policy_v1
from edgekube.lib.clock import ParseTime, format_time, parse_time
from edgekube.server.controllers.pods import ready_since

DELETION_TIMEOUT_SECONDS = 120.0
"""If an evicted pod has not been deleted after this time, it can count as healthy again."""
ALLOWED = "DisruptionAllowed"


@dataclass(frozen=True, slots=True)
class DesiredHealthy:
    """The values of `expectedPods` and `desiredHealthy` in a PodDisruptionBudget's status."""

    expected_pods: int
    healthy: int


@dataclass(frozen=True, slots=True)
class Plan:
    """A PodDisruptionBudget's new status, and the evicted pods that were not deleted in time."""

    status: policy_v1.PodDisruptionBudgetStatus
    not_deleted: tuple[core_v1.Pod, ...]
    requeue_after: float | None


def needs_scale(spec: policy_v1.PodDisruptionBudgetSpec) -> bool:
    """Return whether a PodDisruptionBudget depends on its workloads' desired replica counts."""
    return spec.max_unavailable is not None or isinstance(spec.min_available, str)


def desired_healthy(spec: policy_v1.PodDisruptionBudgetSpec, *, pods: int, scale: int) -> DesiredHealthy:
    """Return how many pods a budget expects, and how many of them must be healthy.

    Args:
        spec: The spec of the PodDisruptionBudget.
        pods: The number of pods that it selects.
        scale: The total desired replica count of those pods' controllers.
    """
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
    target: DesiredHealthy,
    *,
    now: float,
    parse: ParseTime = parse_time,
) -> Plan:
    """Compute the new status of a PodDisruptionBudget.

    Args:
        budget: The PodDisruptionBudget.
        pods: The pods that it selects.
        target: How many pods the budget expects, and how many of them must be healthy.
        now: The current time in Unix seconds.
        parse: Converts a timestamp to Unix seconds.
    """
    pending, timed_out, delays = _disrupted(budget, pods, now, parse)
    healthy = sum(
        1
        for pod in pods
        if not pod.metadata.deletion_timestamp
        and pod.metadata.name not in pending
        and ready_since(pod) is not None
    )
    allowed = max(healthy - target.healthy, 0) if target.expected_pods > 0 else 0
    status = policy_v1.PodDisruptionBudgetStatus(
        current_healthy=healthy,
        desired_healthy=target.healthy,
        expected_pods=target.expected_pods,
        disruptions_allowed=allowed,
        disrupted_pods=pending,
        observed_generation=budget.metadata.generation,
        conditions=_conditions(budget, "SufficientPods" if allowed else "InsufficientPods", now=now),
    )
    return Plan(status, timed_out, min(delays, default=None))


def with_sync_failed(
    budget: policy_v1.PodDisruptionBudget, message: str, *, now: float
) -> policy_v1.PodDisruptionBudgetStatus:
    """Return a status that allows no disruptions, for use when the expected scale is unknown.

    Args:
        budget: The PodDisruptionBudget.
        message: The message for the DisruptionAllowed condition.
        now: The current time in Unix seconds.
    """
    return structs.replace(
        budget.status,
        disruptions_allowed=0,
        observed_generation=budget.metadata.generation,
        conditions=_conditions(budget, "SyncFailed", message=message, now=now),
    )


def _disrupted(
    budget: policy_v1.PodDisruptionBudget, pods: Sequence[core_v1.Pod], now: float, parse: ParseTime
) -> tuple[dict[str, str], tuple[core_v1.Pod, ...], list[float]]:
    """Check the evicted pods that a PodDisruptionBudget lists in `status.disruptedPods`.

    Returns:
        A tuple of three items. The first maps each pod that still awaits deletion to its eviction time. The
        second holds the pods that were not deleted in time. The third holds the seconds until each awaited
        deletion times out.
    """
    pending: dict[str, str] = {}
    timed_out = []
    delays = []
    for pod in pods:
        evicted = budget.status.disrupted_pods.get(pod.metadata.name)
        if evicted is None or pod.metadata.deletion_timestamp:
            continue
        if parse(pod.metadata.creation_timestamp) > parse(evicted):
            # This is a new pod that a StatefulSet created with the name of the evicted one.
            continue
        remaining = parse(evicted) + DELETION_TIMEOUT_SECONDS - now
        if remaining <= 0:
            timed_out.append(pod)
        else:
            pending[pod.metadata.name] = evicted
            delays.append(remaining)
    return pending, tuple(timed_out), delays


def _conditions(
    budget: policy_v1.PodDisruptionBudget, reason: str, *, message: str = "", now: float
) -> tuple[meta_v1.Condition, ...]:
    status = "True" if reason == "SufficientPods" else "False"
    before = find_condition(budget.status.conditions, ALLOWED)
    same = before is not None and before.status == status
    since = before.last_transition_time if before is not None and same else format_time(now)
    condition = meta_v1.Condition(
        type=ALLOWED,
        status=status,
        reason=reason,
        message=message,
        last_transition_time=since,
        observed_generation=budget.metadata.generation,
    )
    return (*(c for c in budget.status.conditions if c.type != ALLOWED), condition)
