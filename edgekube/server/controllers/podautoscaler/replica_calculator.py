"""Calculates the replica count that a per-pod metric recommends (podautoscaler/replica_calculator.go).

The basic formula is `replicas = ready pods * usage / target`. Pods without a metric are assumed to use
nothing when scaling up and their full target when scaling down. Missing data therefore dampens a change and
never causes one. Nothing changes if the corrected usage is within the tolerance (KEP-4951) or would reverse
the direction of scaling.

All amounts are in milli-units, such as millicores or thousandths of a byte.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from math import ceil

from edgekube.api import quantity
from edgekube.api.helpers.conditions import find_condition
from edgekube.api.types import core_v1
from edgekube.lib.clock import parse_time
from edgekube.lib.errors import EdgekubeError

TOLERANCE = 0.1
CPU_INITIALIZATION_SECONDS = 300.0
"""For this long after a pod starts, its CPU metric counts only if it was ready for the whole sample."""
INITIAL_READINESS_DELAY_SECONDS = 30.0
"""A pod that became unready within this time after it started is treated as never having been ready."""


class MetricUnavailable(EdgekubeError):
    """An autoscaler's metric cannot be computed.

    The error message gives the cause. `reason` is a machine-readable code, such as "InvalidMetricSourceType".
    `value` describes which metric failed.
    """

    def __init__(self, message: str, reason: str = "", value: str = "") -> None:
        super().__init__(message)
        self.reason = reason
        self.value = value


@dataclass(frozen=True, slots=True)
class PodMetric:
    """The resource usage of each container in a pod, in milli-units such as millicores.

    The measurement covers `window` seconds and ends at `time`, which is in Unix seconds.
    """

    time: float
    window: float
    containers: Mapping[str, int]

    def of(self, container: str) -> int:
        """Return a resource's usage by one container, or by the whole pod if `container` is ""."""
        return self.containers.get(container, 0) if container else sum(self.containers.values())


@dataclass(frozen=True, slots=True)
class PodGroups:
    """Pod names, grouped by whether their metric is usable, ignored during startup, or missing."""

    ready: frozenset[str]
    unready: frozenset[str]
    missing: frozenset[str]


@dataclass(frozen=True, slots=True)
class ReplicaProposal:
    """The replica count that an autoscaler metric recommends, and the pods' measured usage."""

    replicas: int
    average: int
    """The average usage per pod, in milli-units."""
    utilization: int | None = None
    """The usage as a percentage of the requests, or None if the target is not a utilization."""


@dataclass(frozen=True, slots=True, kw_only=True)
class MetricTarget:
    """The target value of an autoscaler metric, and the deviations that cause no scaling."""

    utilization: int | None = None
    """The target as a percentage of the pods' requests."""
    average: int | None = None
    """The target per pod, in milli-units."""
    resource: str = ""
    container: str = ""
    up: float = TOLERANCE
    """The tolerance for scaling up, as a fraction of the target."""
    down: float = TOLERANCE
    """The tolerance for scaling down, as a fraction of the target."""

    def is_within_tolerance(self, ratio: float) -> bool:
        """Return whether the ratio of usage to target is so close to 1 that no scaling is needed."""
        return 1.0 - self.down <= ratio <= 1.0 + self.up


def calculate_replicas(
    pods: Sequence[core_v1.Pod],
    samples: Mapping[str, PodMetric],
    target: MetricTarget,
    *,
    current: int,
    now: float,
) -> ReplicaProposal:
    """Return the replica count that a per-pod metric recommends.

    Args:
        pods: The pods of the autoscaler's target.
        samples: The metric of each pod, by pod name.
        target: The target value of the metric.
        current: The current replica count.
        now: The current time in Unix seconds.

    Raises:
        MetricUnavailable: No pod has a usable metric, or a container has no request for the resource.
    """
    if not pods:
        raise MetricUnavailable("no pods returned by selector while calculating replica count")
    groups = group_pods(pods, samples, target.resource, now=now)
    used = {name: samples[name].of(target.container) for name in groups.ready}
    if not used:
        raise MetricUnavailable("did not receive metrics for targeted pods (pods might be unready)")
    targets = _targets_by_pod(pods, target)
    ratio = _usage_ratio(used, targets)
    average = sum(used.values()) // len(used)
    utilization = None
    if target.utilization is not None:
        utilization = int(ratio * target.utilization + 1e-9)
    replicas = _replicas(groups, used, targets, target=target, current=current)
    return ReplicaProposal(replicas, average, utilization)


def _replicas(
    groups: PodGroups,
    used: Mapping[str, int],
    targets: Mapping[str, int],
    *,
    target: MetricTarget,
    current: int,
) -> int:
    ratio = _usage_ratio(used, targets)
    growing = ratio > 1.0
    starting = bool(groups.unready) and ratio > 1.0
    if not starting and not groups.missing:
        return current if target.is_within_tolerance(ratio) else round_up(ratio * len(groups.ready))
    corrected = dict(used)
    if ratio < 1.0:
        # When scaling down, assume that a pod without a metric uses its target or its full request, whichever
        # is higher.
        fallback_factor = max(100, target.utilization or 100) / (target.utilization or 100)
        corrected.update({name: int(targets[name] * fallback_factor) for name in groups.missing})
    elif growing:
        corrected.update(dict.fromkeys(groups.missing, 0))
    if starting:
        corrected.update(dict.fromkeys(groups.unready, 0))
    corrected_ratio = _usage_ratio(corrected, targets)
    if (
        target.is_within_tolerance(corrected_ratio)
        or (ratio < 1.0 < corrected_ratio)
        or (corrected_ratio < 1.0 < ratio)
    ):
        return current
    desired = round_up(corrected_ratio * len(corrected))
    reverses_direction = (corrected_ratio < 1.0 and desired > current) or (
        corrected_ratio > 1.0 and desired < current
    )
    return current if reverses_direction else desired


def group_pods(
    pods: Sequence[core_v1.Pod], samples: Mapping[str, PodMetric], resource: str, *, now: float
) -> PodGroups:
    """Group pods by the state of their metric, skipping terminating and failed pods.

    Args:
        pods: The pods of the autoscaler's target.
        samples: The metric of each pod, by pod name.
        resource: The resource name. For "cpu", pods that are still starting count as unready.
        now: The current time in Unix seconds.
    """
    ready = set()
    unready = set()
    missing = set()
    for pod in pods:
        name = pod.metadata.name
        if pod.metadata.deletion_timestamp or pod.status.phase == "Failed":
            continue
        if pod.status.phase == "Pending":
            unready.add(name)
        elif (sample := samples.get(name)) is None:
            missing.add(name)
        elif resource == "cpu" and _is_initializing(pod, sample, now):
            unready.add(name)
        else:
            ready.add(name)
    return PodGroups(frozenset(ready), frozenset(unready), frozenset(missing))


def _is_initializing(pod: core_v1.Pod, sample: PodMetric, now: float) -> bool:
    """Return whether a pod's CPU metric must be ignored because the pod is still starting."""
    condition = find_condition(pod.status.conditions, "Ready")
    started = parse_time(pod.status.start_time)
    if condition is None or not started:
        return True
    changed = parse_time(condition.last_transition_time)
    ready = condition.status != "False"
    if started + CPU_INITIALIZATION_SECONDS > now:
        return not ready or sample.time < changed + sample.window
    return not ready and started + INITIAL_READINESS_DELAY_SECONDS > changed


def _targets_by_pod(pods: Sequence[core_v1.Pod], target: MetricTarget) -> dict[str, int]:
    """Return each pod's target value of an autoscaler metric, in milli-units such as millicores."""
    if target.average is not None:
        return {pod.metadata.name: target.average for pod in pods}
    share = (target.utilization or 0) / 100
    targets = {}
    for pod in pods:
        requests = 0
        sidecars = [c for c in pod.spec.init_containers if c.restart_policy == "Always"]
        for container in (*pod.spec.containers, *sidecars):
            if target.container and container.name != target.container:
                continue
            request = container.resources.requests.get(target.resource) if container.resources else None
            if request is None:
                raise MetricUnavailable(
                    f"missing request for {target.resource} in container {container.name} of Pod "
                    f"{pod.metadata.name}"
                )
            requests += quantity.milli(request)
        targets[pod.metadata.name] = int(requests * share)
    return targets


def _usage_ratio(used: Mapping[str, int], targets: Mapping[str, int]) -> float:
    desired = sum(targets[name] for name in used)
    if not desired:
        raise MetricUnavailable("no metrics returned matched known pods")
    return sum(used.values()) / desired


def round_up(number: float) -> int:
    """Round a number up, ignoring a tiny excess caused by floating-point error."""
    return ceil(number - 1e-9)
