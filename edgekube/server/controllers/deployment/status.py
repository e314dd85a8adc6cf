"""Computes a Deployment's replica counts and the conditions that `kubectl rollout status` reads."""

from collections.abc import Callable, Sequence

import msgspec

from edgekube.api.types import apps_v1
from edgekube.lib.clock import ParseTime, format_time, parse_time
from edgekube.server.controllers.deployment.replica_counts import (
    available_replicas,
    max_unavailable,
    ready_replicas,
    status_replicas,
)
from edgekube.server.controllers.pods import desired_replicas

Condition = apps_v1.DeploymentCondition
PROGRESSING = "Progressing"
AVAILABLE = "Available"
FAILURE = "ReplicaFailure"
COMPLETE = "NewReplicaSetAvailable"
TIMED_OUT = "ProgressDeadlineExceeded"
STAGED = "StagedRollout"
DOWNLOADING_FIRST = "DownloadingFirst"
WITHOUT_DEADLINE = frozenset({STAGED, DOWNLOADING_FIRST})
"""The reasons of the Progressing condition during which `progressDeadlineSeconds` does not run."""
NO_DEADLINE = 2**31 - 1


class Conditions:
    """A mutable set of a Deployment's conditions, used while its new status is computed."""

    def __init__(self, conditions: Sequence[Condition], now: float, parse: ParseTime = parse_time) -> None:
        self._conditions = {condition.type: condition for condition in conditions}
        self._now = now
        self._parse = parse

    def get(self, kind: str) -> Condition | None:
        """Return the Deployment's condition of the given type, or None if there is none."""
        return self._conditions.get(kind)

    def drop(self, kind: str) -> None:
        """Remove the Deployment's condition of the given type if it exists."""
        self._conditions.pop(kind, None)

    def set(self, kind: str, status: str, reason: str, message: str, *, touch: bool = False) -> None:
        """Set a condition, unless it already has this status and reason.

        Args:
            kind: The condition type.
            status: "True", "False" or "Unknown".
            reason: The machine-readable reason.
            message: The explanation for people.
            touch: Update the condition and its `lastUpdateTime` even if the status and reason are unchanged.
        """
        old = self._conditions.get(kind)
        if old and not touch and (old.status, old.reason) == (status, reason):
            return
        time = format_time(self._now)
        since = old.last_transition_time if old and old.status == status else time
        # Move the condition to the end of the list, where scripts expect the newest one.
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
        """Return all of the Deployment's conditions, with the most recently changed condition last."""
        return tuple(self._conditions.values())


def count_replicas(
    deployment: apps_v1.Deployment,
    new: apps_v1.ReplicaSet | None,
    sets: Sequence[apps_v1.ReplicaSet],
    conditions: Conditions,
) -> apps_v1.DeploymentStatus:
    """Return a Deployment's status with current replica counts and the Available condition.

    Args:
        deployment: The Deployment.
        new: The ReplicaSet with the current template, or None if it does not exist yet.
        sets: All ReplicaSets of the Deployment, including `new`.
        conditions: The Deployment's conditions, which are updated in place.
    """
    available = sum(map(available_replicas, sets))
    if available >= desired_replicas(deployment) - max_unavailable(deployment):
        conditions.set(AVAILABLE, "True", "MinimumReplicasAvailable", "Deployment has minimum availability.")
    else:
        message = "Deployment does not have minimum availability."
        conditions.set(AVAILABLE, "False", "MinimumReplicasUnavailable", message)
    return apps_v1.DeploymentStatus(
        observed_generation=deployment.metadata.generation,
        replicas=sum(map(status_replicas, sets)) or None,
        updated_replicas=(status_replicas(new) if new else 0) or None,
        ready_replicas=sum(map(ready_replicas, sets)) or None,
        available_replicas=available or None,
        unavailable_replicas=max(0, sum(map(desired_replicas, sets)) - available) or None,
        terminating_replicas=sum(rs.status.terminating_replicas or 0 for rs in sets if rs.status),
        collision_count=deployment.status.collision_count,
        conditions=conditions.all(),
    )


def is_complete(deployment: apps_v1.Deployment, status: apps_v1.DeploymentStatus) -> bool:
    """Return whether all replicas are updated and available, and no old replicas remain."""
    target = desired_replicas(deployment)
    return (
        (status.updated_replicas or 0) == (status.replicas or 0) == (status.available_replicas or 0) == target
    )


def update_progress(
    deployment: apps_v1.Deployment,
    new: apps_v1.ReplicaSet | None,
    status: apps_v1.DeploymentStatus,
    conditions: Conditions,
) -> apps_v1.DeploymentStatus:
    """Return a Deployment's status with the Progressing condition updated.

    Args:
        deployment: The Deployment, with its previous status.
        new: The ReplicaSet with the current template, or None if it does not exist yet.
        status: The new status from `count_replicas`.
        conditions: The Deployment's conditions, which are updated in place.
    """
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
    """Return whether a Deployment has a `progressDeadlineSeconds` limit."""
    deadline = deployment.spec.progress_deadline_seconds
    return deadline is not None and deadline != NO_DEADLINE


def has_timed_out(deployment: apps_v1.Deployment, conditions: Conditions) -> bool:
    """Return whether a rollout has made no progress for `progressDeadlineSeconds`."""
    current = conditions.get(PROGRESSING)
    if current is None or current.reason == COMPLETE:
        return False
    left = seconds_left(deployment, conditions)
    return current.reason == TIMED_OUT or (left is not None and left < 0)


def seconds_left(deployment: apps_v1.Deployment, conditions: Conditions) -> float | None:
    """Return the seconds until a rollout times out, or None if no deadline is running."""
    current = conditions.get(PROGRESSING)
    if (
        current is None
        or not has_deadline(deployment)
        or current.reason in {COMPLETE, TIMED_OUT, *WITHOUT_DEADLINE}
    ):
        return None
    return (deployment.spec.progress_deadline_seconds or 0) - conditions.age(current)


def update_paused_condition(deployment: apps_v1.Deployment, conditions: Conditions) -> None:
    """Record a pause or resume in the Progressing condition, so that a paused rollout cannot time out."""
    current = conditions.get(PROGRESSING)
    if not has_deadline(deployment) or (current and current.reason == TIMED_OUT):
        return
    was_paused = current is not None and current.reason == "DeploymentPaused"
    if deployment.spec.paused and not was_paused:
        conditions.set(PROGRESSING, "Unknown", "DeploymentPaused", "Deployment is paused")
    elif was_paused and not deployment.spec.paused:
        conditions.set(PROGRESSING, "Unknown", "DeploymentResumed", "Deployment is resumed")


def copy_replica_failure(
    new: apps_v1.ReplicaSet | None, sets: Sequence[apps_v1.ReplicaSet], conditions: Conditions
) -> None:
    """Copy a ReplicaSet's ReplicaFailure condition to its Deployment, or remove it if none has one.

    Args:
        new: The ReplicaSet with the current template, which is checked first. None if it does not exist.
        sets: All ReplicaSets of the Deployment.
        conditions: The Deployment's conditions, which are updated in place.
    """
    for rs in [*([new] if new else []), *sets]:
        for condition in rs.status.conditions if rs.status else ():
            if condition.type == FAILURE:
                conditions.set(FAILURE, condition.status, condition.reason, condition.message)
                return
    conditions.drop(FAILURE)
