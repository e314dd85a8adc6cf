"""
Replica calculator: how many replicas a metric recommends (podautoscaler/replica_calculator.go).

The basic rule is replicas = ready pods * usage / target. Pods without a metric are then assumed to use
nothing on the way up and their full target on the way down: missing data dampens a change and never causes
one. If the corrected usage is within the tolerance (KEP-4951), or points the other way, nothing changes.

Amounts are thousandths: millicores, thousandths of bytes.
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
"""Time after its start in which a pod's CPU metric counts only if the pod was ready for the whole sample."""
INITIAL_READINESS_DELAY_SECONDS = 30.0
"""A pod that became unready within this time after its start was never ready."""


class MetricUnavailable(EdgekubeError):
    """A metric cannot be computed; the message says why, `value` names the metric."""

    def __init__(self, message: str, reason: str = "", value: str = "") -> None:
        super().__init__(message)
        self.reason = reason
        self.value = value


@dataclass(frozen=True, slots=True)
class PodMetric:
    """Usage of one pod's containers (thousandths), over the `window` seconds before `time` (Unix seconds)."""

    time: float
    window: float
    containers: Mapping[str, int]

    def of(self, container: str) -> int:
        """Return one container's usage, or that of all for ""."""
        return self.containers.get(container, 0) if container else sum(self.containers.values())


@dataclass(frozen=True, slots=True)
class PodGroups:
    """Pod names by state of their metric: usable, ignored while the pod starts, missing."""

    ready: frozenset[str]
    unready: frozenset[str]
    missing: frozenset[str]


@dataclass(frozen=True, slots=True)
class ReplicaProposal:
    """Recommended replicas; `average` thousandths per pod, `utilization` percent of requests (None: not asked for)."""

    replicas: int
    average: int
    utilization: int | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class MetricTarget:
    """Target value of a metric: percent of requests, or thousandths per pod; `up` and `down` are tolerances."""

    utilization: int | None = None
    average: int | None = None
    resource: str = ""
    container: str = ""
    up: float = TOLERANCE
    down: float = TOLERANCE

    def is_within_tolerance(self, ratio: float) -> bool:
        """Tell whether a ratio of usage to target is too close to 1 to change anything."""
        return 1.0 - self.down <= ratio <= 1.0 + self.up


def calculate_replicas(
    pods: Sequence[core_v1.Pod],
    samples: Mapping[str, PodMetric],
    target: MetricTarget,
    *,
    current: int,
    now: float,
) -> ReplicaProposal:
    """Return the replicas that a per-pod metric recommends; raises MetricUnavailable."""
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
    filled = dict(used)
    if ratio < 1.0:
        # On the way down, pods without a metric count as using their target, or their whole request if that is more.
        over = max(100, target.utilization or 100) / (target.utilization or 100)
        filled.update({name: int(targets[name] * over) for name in groups.missing})
    elif growing:
        filled.update(dict.fromkeys(groups.missing, 0))
    if starting:
        filled.update(dict.fromkeys(groups.unready, 0))
    again = _usage_ratio(filled, targets)
    if target.is_within_tolerance(again) or (ratio < 1.0 < again) or (again < 1.0 < ratio):
        return current
    wanted = round_up(again * len(filled))
    turned = (again < 1.0 and wanted > current) or (again > 1.0 and wanted < current)
    return current if turned else wanted


def group_pods(
    pods: Sequence[core_v1.Pod], samples: Mapping[str, PodMetric], resource: str, *, now: float
) -> PodGroups:
    """Group pods by state of their metric; terminating and failed pods are left out."""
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
    """Tell whether to ignore the pod's CPU metric because it is still starting."""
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
    """Return each pod's target usage in thousandths."""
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
            asked = container.resources.requests.get(target.resource) if container.resources else None
            if asked is None:
                raise MetricUnavailable(
                    f"missing request for {target.resource} in container {container.name} of Pod {pod.metadata.name}"
                )
            requests += quantity.milli(asked)
        targets[pod.metadata.name] = int(requests * share)
    return targets


def _usage_ratio(used: Mapping[str, int], targets: Mapping[str, int]) -> float:
    desired = sum(targets[name] for name in used)
    if not desired:
        raise MetricUnavailable("no metrics returned matched known pods")
    return sum(used.values()) / desired


def round_up(number: float) -> int:
    """Round up, but not for a float's rounding error."""
    return ceil(number - 1e-9)
