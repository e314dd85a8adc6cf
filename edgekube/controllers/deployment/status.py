"""Status of a Deployment: replica counts, and the conditions that `kubectl rollout status` reads."""

from collections.abc import Callable, Sequence

import msgspec

from edgekube.api.types import apps_v1
from edgekube.controllers.deployment.replica_counts import (
    available_replicas,
    max_unavailable,
    ready_replicas,
    status_replicas,
)
from edgekube.controllers.pods import desired_replicas
from edgekube.lib.clock import ParseTime, format_time, parse_time

Condition = apps_v1.DeploymentCondition
PROGRESSING = "Progressing"
AVAILABLE = "Available"
FAILURE = "ReplicaFailure"
COMPLETE = "NewReplicaSetAvailable"
TIMED_OUT = "ProgressDeadlineExceeded"
NO_DEADLINE = 2**31 - 1


class Conditions:
    """Conditions of a Deployment while its new status is computed."""

    def __init__(self, conditions: Sequence[Condition], now: float, parse: ParseTime = parse_time) -> None:
        self._conditions = {condition.type: condition for condition in conditions}
        self._now = now
        self._parse = parse

    def get(self, kind: str) -> Condition | None:
        """Return the condition of that type."""
        return self._conditions.get(kind)

    def drop(self, kind: str) -> None:
        """Remove the condition of that type."""
        self._conditions.pop(kind, None)

    def set(self, kind: str, status: str, reason: str, message: str, *, touch: bool = False) -> None:
        """Set a condition; an equal status and reason change nothing, unless `touch` (renews lastUpdateTime)."""
        old = self._conditions.get(kind)
        if old and not touch and (old.status, old.reason) == (status, reason):
            return
        time = format_time(self._now)
        since = old.last_transition_time if old and old.status == status else time
        # To the end of the list, where scripts look for the newest.
        self.drop(kind)
        self._conditions[kind] = Condition(
            type=kind,
            status=status,
            reason=reason,
            message=message,
            last_update_time=time,
            last_transition_time=since,
        )

    def age(self, condition: Condition) -> float:
        """Return the seconds since a condition was last updated."""
        return self._now - self._parse(condition.last_update_time)

    def all(self) -> tuple[Condition, ...]:
        """Return the conditions."""
        return tuple(self._conditions.values())


def count_replicas(
    deployment: apps_v1.Deployment,
    new: apps_v1.ReplicaSet | None,
    sets: Sequence[apps_v1.ReplicaSet],
    conditions: Conditions,
) -> apps_v1.DeploymentStatus:
    """Return the status with new replica counts and the Available condition."""
    up = sum(map(available_replicas, sets))
    if up >= desired_replicas(deployment) - max_unavailable(deployment):
        conditions.set(AVAILABLE, "True", "MinimumReplicasAvailable", "Deployment has minimum availability.")
    else:
        message = "Deployment does not have minimum availability."
        conditions.set(AVAILABLE, "False", "MinimumReplicasUnavailable", message)
    return apps_v1.DeploymentStatus(
        observed_generation=deployment.metadata.generation,
        replicas=sum(map(status_replicas, sets)) or None,
        updated_replicas=(status_replicas(new) if new else 0) or None,
        ready_replicas=sum(map(ready_replicas, sets)) or None,
        available_replicas=up or None,
        unavailable_replicas=max(0, sum(map(desired_replicas, sets)) - up) or None,
        terminating_replicas=sum(one.status.terminating_replicas or 0 for one in sets if one.status),
        collision_count=deployment.status.collision_count,
        conditions=conditions.all(),
    )


def is_complete(deployment: apps_v1.Deployment, status: apps_v1.DeploymentStatus) -> bool:
    """Tell whether all replicas are updated and available, and no old ones are left."""
    goal = desired_replicas(deployment)
    return (
        (status.updated_replicas or 0) == (status.replicas or 0) == (status.available_replicas or 0) == goal
    )


def update_progress(
    deployment: apps_v1.Deployment,
    new: apps_v1.ReplicaSet | None,
    status: apps_v1.DeploymentStatus,
    conditions: Conditions,
) -> apps_v1.DeploymentStatus:
    """Return `status` with the Progressing condition updated."""
    current = conditions.get(PROGRESSING)
    if not has_deadline(deployment):
        conditions.drop(PROGRESSING)
    elif not (
        (status.replicas or 0) == (status.updated_replicas or 0) and current and current.reason == COMPLETE
    ):
        _progress(deployment, new, status, conditions)
    return msgspec.structs.replace(status, conditions=conditions.all())


def _progress(
    deployment: apps_v1.Deployment,
    new: apps_v1.ReplicaSet | None,
    status: apps_v1.DeploymentStatus,
    conditions: Conditions,
) -> None:
    subject = f'ReplicaSet "{new.metadata.name}"' if new else f'Deployment "{deployment.metadata.name}"'
    if is_complete(deployment, status):
        conditions.set(PROGRESSING, "True", COMPLETE, f"{subject} has successfully progressed.")
    elif _has_progressed(deployment.status, status):
        conditions.set(PROGRESSING, "True", "ReplicaSetUpdated", f"{subject} is progressing.", touch=True)
    elif has_timed_out(deployment, conditions):
        conditions.set(PROGRESSING, "False", TIMED_OUT, f"{subject} has timed out progressing.")


def _has_progressed(old: apps_v1.DeploymentStatus, new: apps_v1.DeploymentStatus) -> bool:
    def left(status: apps_v1.DeploymentStatus) -> int:
        return (status.replicas or 0) - (status.updated_replicas or 0)

    def grew(count: Callable[[apps_v1.DeploymentStatus], int | None]) -> bool:
        return (count(new) or 0) > (count(old) or 0)

    return (
        left(new) < left(old)
        or grew(lambda status: status.updated_replicas)
        or grew(lambda status: status.ready_replicas)
        or grew(lambda status: status.available_replicas)
    )


def has_deadline(deployment: apps_v1.Deployment) -> bool:
    """Tell whether the rollout has a progressDeadlineSeconds."""
    deadline = deployment.spec.progress_deadline_seconds
    return deadline is not None and deadline != NO_DEADLINE


def has_timed_out(deployment: apps_v1.Deployment, conditions: Conditions) -> bool:
    """Tell whether the rollout made no progress for progressDeadlineSeconds."""
    current = conditions.get(PROGRESSING)
    if current is None or current.reason == COMPLETE:
        return False
    left = seconds_left(deployment, conditions)
    return current.reason == TIMED_OUT or (left is not None and left < 0)


def seconds_left(deployment: apps_v1.Deployment, conditions: Conditions) -> float | None:
    """Return the seconds until the rollout times out; None if it cannot."""
    current = conditions.get(PROGRESSING)
    if current is None or not has_deadline(deployment) or current.reason in {COMPLETE, TIMED_OUT}:
        return None
    return (deployment.spec.progress_deadline_seconds or 0) - conditions.age(current)


def update_paused_condition(deployment: apps_v1.Deployment, conditions: Conditions) -> None:
    """Record in Progressing that the rollout was paused or resumed, so that a pause does not time out."""
    current = conditions.get(PROGRESSING)
    if not has_deadline(deployment) or (current and current.reason == TIMED_OUT):
        return
    was = current is not None and current.reason == "DeploymentPaused"
    if deployment.spec.paused and not was:
        conditions.set(PROGRESSING, "Unknown", "DeploymentPaused", "Deployment is paused")
    elif was and not deployment.spec.paused:
        conditions.set(PROGRESSING, "Unknown", "DeploymentResumed", "Deployment is resumed")


def copy_replica_failure(
    new: apps_v1.ReplicaSet | None, sets: Sequence[apps_v1.ReplicaSet], conditions: Conditions
) -> None:
    """Copy a ReplicaSet's ReplicaFailure condition, preferably the new one's."""
    for rs in [*([new] if new else []), *sets]:
        for condition in rs.status.conditions if rs.status else ():
            if condition.type == FAILURE:
                conditions.set(FAILURE, condition.status, condition.reason, condition.message)
                return
    conditions.drop(FAILURE)
