"""Helpers that determine whether a pod is active, ready or available."""

from collections.abc import Iterable

from edgekube.api.helpers.pod_phases import TERMINAL_PHASES
from edgekube.api.types import apps_v1, core_v1
from edgekube.lib.clock import ParseTime, parse_time


def is_active(pod: core_v1.Pod) -> bool:
    """Return whether a pod is neither terminated nor being deleted (controller.IsPodActive)."""
    return pod.status.phase not in TERMINAL_PHASES and not pod.metadata.deletion_timestamp


def ready_since(pod: core_v1.Pod, parse: ParseTime = parse_time) -> float | None:
    """Return the Unix time at which a pod became ready, or None if it is not ready."""
    for condition in pod.status.conditions:
        if condition.type == "Ready":
            return parse(condition.last_transition_time) if condition.status == "True" else None
    return None


def available_at(pod: core_v1.Pod, min_ready_seconds: int, *, parse: ParseTime) -> float | None:
    """Return the Unix time at which a pod counts as available, or None if it is not ready.

    Args:
        pod: The pod.
        min_ready_seconds: How long the pod must have been ready. If this is 0, a ready pod returns 0.
        parse: Converts a timestamp to Unix seconds.
    """
    for condition in pod.status.conditions:
        if condition.type == "Ready" and condition.status == "True":
            return parse(condition.last_transition_time) + min_ready_seconds if min_ready_seconds else 0.0
    return None


def seconds_until_next_available(
    pods: Iterable[core_v1.Pod], min_ready_seconds: int, *, now: float, parse: ParseTime
) -> float | None:
    """Return the seconds until the next ready pod becomes available, or None if there is no such pod.

    Args:
        pods: The pods of one workload.
        min_ready_seconds: How long a pod must have been ready to count as available.
        now: The current time in Unix seconds.
        parse: Converts a timestamp to Unix seconds.
    """
    times = (available_at(pod, min_ready_seconds, parse=parse) for pod in pods)
    return min((time - now for time in times if time is not None and time > now), default=None)


def desired_replicas(workload: apps_v1.Deployment | apps_v1.ReplicaSet | apps_v1.StatefulSet) -> int:
    """Return `spec.replicas`, which defaults to 1."""
    return 1 if workload.spec.replicas is None else workload.spec.replicas


def max_restart_count(pod: core_v1.Pod) -> int:
    """Return the highest restart count among a pod's containers."""
    return max((status.restart_count for status in pod.status.container_statuses), default=0)
