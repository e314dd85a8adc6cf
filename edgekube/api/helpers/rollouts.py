"""Restart a workload and check its rollout, as `kubectl rollout` does."""

from edgekube.api.types import apps_v1
from edgekube.lib.clock import format_time
from edgekube.lib.json_types import JsonObject

Workload = apps_v1.DaemonSet | apps_v1.Deployment | apps_v1.StatefulSet


def restart_spec(now: float) -> JsonObject:
    """Return the merge patch for a workload's `spec` that replaces all of its pods."""
    return {
        "template": {"metadata": {"annotations": {"kubectl.kubernetes.io/restartedAt": format_time(now)}}}
    }


def rollout_obstacle(workload: object) -> str:
    """Explain why a change to a workload's pod template would replace no pod, or return ""."""
    if isinstance(workload, apps_v1.Deployment) and workload.spec.paused:
        return "The Deployment is paused. Run `edgekube rollout resume` first."
    if isinstance(workload, apps_v1.StatefulSet | apps_v1.DaemonSet):
        strategy = workload.spec.update_strategy
        if strategy is not None and strategy.type == "OnDelete":
            return "The update strategy is OnDelete. Delete the pods instead."
    return ""


def ready_and_desired(workload: Workload) -> tuple[int, int]:
    """Return how many pods of a workload are ready, and how many should be."""
    status = workload.status
    if isinstance(status, apps_v1.DaemonSetStatus):
        return status.number_ready, status.desired_number_scheduled
    return (status.ready_replicas or 0) if status else 0, getattr(workload.spec, "replicas", 0) or 0


def remaining_work(workload: Workload) -> str:
    """Describe what the rollout in a workload's status still waits for, or return "" if it is complete."""
    status = workload.status
    if status is None:
        return "The rollout has not started."
    ready, desired = ready_and_desired(workload)
    if isinstance(status, apps_v1.DaemonSetStatus):
        total = desired
        updated = status.updated_number_scheduled or 0
    else:
        total = status.replicas or 0
        updated = status.updated_replicas or 0
    partition = 0
    if isinstance(workload, apps_v1.StatefulSet) and (strategy := workload.spec.update_strategy):
        partition = (strategy.rolling_update.partition or 0) if strategy.rolling_update else 0
    if updated < desired - partition:
        return f"{updated} of {desired - partition} pods are updated."
    if total > desired:
        return f"{total - desired} of the old pods must still terminate."
    return f"{ready} of {desired} pods are ready." if ready < desired else ""
