"""Decides which ReplicaSets a Deployment creates, scales and deletes, and computes its new status.

The functions in this module do no I/O.
"""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass

import msgspec

from edgekube.api.edge.staged_rollouts import POLICY_ANNOTATION
from edgekube.api.names import with_suffix
from edgekube.api.types import apps_v1, meta_v1
from edgekube.lib.clock import ParseTime, parse_time
from edgekube.server.controllers.controller_refs import controller_reference
from edgekube.server.controllers.deployment import replica_counts, rollout, status
from edgekube.server.controllers.deployment.status import Conditions
from edgekube.server.controllers.pods import desired_replicas
from edgekube.server.controllers.rollouts.outcome import NO_ROLLOUT, Outcome
from edgekube.server.controllers.template_hash import (
    HASH_LABEL,
    is_same_template,
    template_hash,
    with_hash_label,
)

DEFAULT_HISTORY_LIMIT = 10


@dataclass(frozen=True, slots=True)
class Plan:
    """The changes to make for one Deployment."""

    create: apps_v1.ReplicaSet | None
    updates: tuple[tuple[apps_v1.ReplicaSet, apps_v1.ReplicaSet], ...]
    """The ReplicaSets to update, as pairs of the current and the desired object."""
    delete: tuple[apps_v1.ReplicaSet, ...]
    revision: str
    """The new value of the Deployment's revision annotation, or "" to keep the current one."""
    status: apps_v1.DeploymentStatus
    requeue_after: float | None
    """The seconds until `progressDeadlineSeconds` expires, or None if no deadline is running."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Staging:
    """The constraints that a staged rollout, or a download, puts on a Deployment's plan."""

    is_held: bool = False
    """Whether the rollout must not continue, because nodes are downloading the images."""
    sizes: Mapping[str, int] | None = None
    """The sizes of the ReplicaSets by name, if a staged rollout decides them."""
    awaits_revision: bool = False
    """Whether the Deployment's annotations, such as the change cause, belong to a revision that is held."""
    kept: Collection[str] = ()
    """The names of the ReplicaSets that must not be deleted."""
    outcome: Outcome = NO_ROLLOUT


UNSTAGED = Staging()


@dataclass(frozen=True, slots=True)
class _Step:
    """The ReplicaSet changes in one step of a Deployment's rollout.

    `sizes` holds the new replica counts by ReplicaSet name. `create` is the replica count of a ReplicaSet to
    create, or None if no ReplicaSet is created.
    """

    sizes: Mapping[str, int]
    create: int | None = None


def plan(
    deployment: apps_v1.Deployment,
    sets: Sequence[apps_v1.ReplicaSet],
    running: Mapping[str, int],
    now: float,
    *,
    parse: ParseTime = parse_time,
    staging: Staging = UNSTAGED,
) -> Plan:
    """Plan the next step of a Deployment's rollout.

    Args:
        deployment: The Deployment.
        sets: The ReplicaSets that it controls.
        running: The number of unterminated pods by ReplicaSet UID. Only the Recreate strategy uses it.
        now: The current time in Unix seconds.
        parse: Converts a timestamp to Unix seconds.
        staging: The constraints of a staged rollout or of a download.
    """
    new = find_new_replica_set(deployment, sets)
    olds = [rs for rs in replica_counts.oldest_first(sets) if rs is not new]
    conditions = Conditions(deployment.status.conditions, now, parse)
    if deployment.metadata.deletion_timestamp:
        counts = status.count_replicas(deployment, new, sets, conditions)
        return Plan(None, (), (), "", counts, None)
    status.update_paused_condition(deployment, conditions)
    paused = bool(deployment.spec.paused)
    # Old pods whose ReplicaSets have been scaled to zero can no longer be kept.
    is_held = staging.is_held and any(map(desired_replicas, olds))
    resizing = paused or is_held or (staging.sizes is None and rollout.is_scaling(deployment, sets))
    if staging.sizes is not None:
        step = _Step(staging.sizes, create=None if new or paused else 0)
    elif resizing:
        # A held update must be a revision. Otherwise, an undo would skip the revision that is running.
        needs_revision = is_held and not (new or paused)
        sizes = rollout.scale_proportionally(deployment, new, olds)
        step = _Step(
            _without_overlap(deployment, sets, sizes, running=running), create=0 if needs_revision else None
        )
    else:
        step = _next_step(deployment, new, olds, running)
    number = max([replica_counts.revision_number(rs) for rs in olds], default=0) + 1
    created = None if step.create is None else new_replica_set(deployment, step.create, number)
    if new is not None:
        number = max(number, replica_counts.revision_number(new))
    desired_sets = {
        rs.metadata.name: _desired_replica_set(
            deployment, rs, step.sizes, number if rs is new and not staging.awaits_revision else 0
        )
        for rs in sets
    }
    updates = tuple(
        (rs, desired_sets[rs.metadata.name]) for rs in sets if desired_sets[rs.metadata.name] != rs
    )
    planned = [*desired_sets.values(), *([created] if created else [])]
    waits = not paused and _report_waiting(olds, staging=staging, conditions=conditions)
    if not waits:
        _update_progressing(deployment, new, created, conditions)
    desired = _status(
        deployment,
        desired_sets[new.metadata.name] if new else created,
        planned,
        conditions,
        rolling=not (resizing or waits),
        outcome=staging.outcome,
    )
    done = paused or (not resizing and not updates and status.is_complete(deployment, desired))
    remaining = status.seconds_left(deployment, conditions)
    return Plan(
        create=created,
        updates=updates,
        delete=_replica_sets_to_delete(
            deployment, [rs for rs in olds if rs.metadata.name not in staging.kept]
        )
        if done
        else (),
        revision=str(number) if new or created else "",
        status=desired,
        requeue_after=None
        if remaining is None or paused or status.is_complete(deployment, desired)
        else max(remaining, 0) + 1,
    )


def find_new_replica_set(
    deployment: apps_v1.Deployment, sets: Sequence[apps_v1.ReplicaSet]
) -> apps_v1.ReplicaSet | None:
    """Return the oldest ReplicaSet that has the Deployment's current template, or None."""
    for rs in replica_counts.oldest_first(sets):
        if is_same_template(rs.spec.template, deployment.spec.template):
            return rs
    return None


def new_replica_set(deployment: apps_v1.Deployment, size: int, revision: int) -> apps_v1.ReplicaSet:
    """Build a ReplicaSet from a Deployment's current template.

    Args:
        deployment: The Deployment.
        size: The initial number of replicas.
        revision: The revision number to annotate the ReplicaSet with.
    """
    value = template_hash(deployment.spec.template, deployment.status.collision_count or 0)
    template = with_hash_label(deployment.spec.template, value)
    selector = deployment.spec.selector
    assert template.metadata is not None
    return apps_v1.ReplicaSet(
        metadata=meta_v1.ObjectMeta(
            name=with_suffix(deployment.metadata.name, f"-{value}"),
            namespace=deployment.metadata.namespace,
            labels=template.metadata.labels,
            annotations={
                **replica_counts.annotations_to_copy(deployment),
                **_replica_annotations(deployment),
                replica_counts.REVISION: str(revision),
            },
            owner_references=(controller_reference(deployment),),
        ),
        spec=apps_v1.ReplicaSetSpec(
            replicas=size,
            min_ready_seconds=deployment.spec.min_ready_seconds,
            selector=msgspec.structs.replace(
                selector, match_labels={**selector.match_labels, HASH_LABEL: value}
            ),
            template=template,
        ),
    )


def _next_step(
    deployment: apps_v1.Deployment,
    new: apps_v1.ReplicaSet | None,
    olds: Sequence[apps_v1.ReplicaSet],
    running: Mapping[str, int],
) -> _Step:
    if rollout.is_recreate(deployment):
        if sizes := rollout.scale_to_zero(olds):
            return _Step(sizes)
        if any(_has_pods(rs, running) for rs in olds):
            return _Step({})
    size = desired_replicas(new) if new else 0
    total = size + sum(map(desired_replicas, olds))
    target = rollout.scale_up_new(deployment, size, total)
    if new is None:
        return _Step({}, create=target)
    if target != size:
        return _Step({new.metadata.name: target})
    return _Step(rollout.scale_down_old(deployment, new, olds))


def _has_pods(rs: apps_v1.ReplicaSet, running: Mapping[str, int]) -> bool:
    return bool(replica_counts.status_replicas(rs) or running.get(rs.metadata.uid))


def _without_overlap(
    deployment: apps_v1.Deployment,
    sets: Sequence[apps_v1.ReplicaSet],
    sizes: Mapping[str, int],
    *,
    running: Mapping[str, int],
) -> Mapping[str, int]:
    """With Recreate, postpone a scaling that would start a revision beside the pods of another one."""
    starts = any(sizes.get(rs.metadata.name) and not desired_replicas(rs) for rs in sets)
    has_other_pods = any(_has_pods(rs, running) for rs in sets if not sizes.get(rs.metadata.name))
    return {} if rollout.is_recreate(deployment) and starts and has_other_pods else sizes


def _desired_replica_set(
    deployment: apps_v1.Deployment, rs: apps_v1.ReplicaSet, sizes: Mapping[str, int], revision: int
) -> apps_v1.ReplicaSet:
    """Return a copy of a ReplicaSet with its new size and annotations.

    `revision` is the new value of its revision annotation, or 0 to leave that annotation unchanged.
    """
    annotations = dict(rs.metadata.annotations)
    # `kubectl rollout undo` replaces a Deployment's annotations with those of an old ReplicaSet. That must
    # neither remove the RolloutPolicy nor restore an earlier one.
    annotations.pop(POLICY_ANNOTATION, None)
    if POLICY_ANNOTATION in deployment.metadata.annotations:
        annotations[POLICY_ANNOTATION] = deployment.metadata.annotations[POLICY_ANNOTATION]
    spec = rs.spec
    if rs.metadata.name in sizes:
        annotations |= _replica_annotations(deployment)
        spec = msgspec.structs.replace(spec, replicas=sizes[rs.metadata.name])
    if revision:
        annotations |= {
            **replica_counts.annotations_to_copy(deployment),
            replica_counts.REVISION: str(revision),
        }
        spec = msgspec.structs.replace(spec, min_ready_seconds=deployment.spec.min_ready_seconds)
    meta = msgspec.structs.replace(rs.metadata, annotations=annotations)
    return msgspec.structs.replace(rs, metadata=meta, spec=spec)


def _replica_annotations(deployment: apps_v1.Deployment) -> dict[str, str]:
    target = desired_replicas(deployment)
    return {
        replica_counts.DESIRED_REPLICAS: str(target),
        replica_counts.MAX_REPLICAS: str(target + replica_counts.max_surge(deployment)),
    }


def _report_waiting(olds: Sequence[apps_v1.ReplicaSet], *, staging: Staging, conditions: Conditions) -> bool:
    """Set the Progressing condition if the rollout waits on purpose, and return whether it does.

    A soak, a maintenance window or a deferred download must not exceed `progressDeadlineSeconds`. A rollback
    is reported as an exceeded deadline, because that is what kubectl, Helm and Flux recognize as a failure.
    """
    outcome = staging.outcome
    has_old_pods = staging.sizes is not None and any(map(replica_counts.status_replicas, olds))
    if outcome.failure:
        conditions.set(status.PROGRESSING, "False", status.TIMED_OUT, outcome.failure)
    elif outcome.is_unfinished or (has_old_pods and not outcome.is_settled):
        conditions.set(status.PROGRESSING, "True", status.STAGED, "A staged rollout is in progress.")
    elif staging.is_held:
        message = "Waiting until the nodes have downloaded the new images."
        conditions.set(status.PROGRESSING, "True", status.DOWNLOADING_FIRST, message)
    else:
        current = conditions.get(status.PROGRESSING)
        if current is not None and current.reason in status.WITHOUT_DEADLINE:
            # The deadline starts again.
            conditions.drop(status.PROGRESSING)
        return False
    return True


def _update_progressing(
    deployment: apps_v1.Deployment,
    new: apps_v1.ReplicaSet | None,
    created: apps_v1.ReplicaSet | None,
    conditions: Conditions,
) -> None:
    if not status.has_deadline(deployment):
        return
    if created is not None:
        message = f'Created new replica set "{created.metadata.name}"'
        conditions.set(status.PROGRESSING, "True", "NewReplicaSetCreated", message)
    elif new is not None and conditions.get(status.PROGRESSING) is None:
        message = f'Found new replica set "{new.metadata.name}"'
        conditions.set(status.PROGRESSING, "True", "FoundNewReplicaSet", message)


def _status(
    deployment: apps_v1.Deployment,
    new: apps_v1.ReplicaSet | None,
    sets: Sequence[apps_v1.ReplicaSet],
    conditions: Conditions,
    *,
    rolling: bool,
    outcome: Outcome,
) -> apps_v1.DeploymentStatus:
    counts = status.count_replicas(deployment, new, sets, conditions)
    total = min(counts.replicas or 0, desired_replicas(deployment))
    counts = msgspec.structs.replace(
        counts, updated_replicas=outcome.updated_count(counts.updated_replicas or 0, total) or None
    )
    if not rolling:
        return counts
    status.copy_replica_failure(new, sets, conditions)
    return status.update_progress(deployment, new, counts, conditions)


def _replica_sets_to_delete(
    deployment: apps_v1.Deployment, olds: Sequence[apps_v1.ReplicaSet]
) -> tuple[apps_v1.ReplicaSet, ...]:
    """Return a Deployment's oldest ReplicaSets that exceed `revisionHistoryLimit`.

    ReplicaSets that still have pods are left out.
    """
    limit = deployment.spec.revision_history_limit
    alive = [rs for rs in olds if not rs.metadata.deletion_timestamp]
    surplus = max(len(alive) - (DEFAULT_HISTORY_LIMIT if limit is None else limit), 0)
    ranked = sorted(alive, key=replica_counts.revision_number)[:surplus]
    return tuple(rs for rs in ranked if _is_scaled_to_zero(rs))


def _is_scaled_to_zero(rs: apps_v1.ReplicaSet) -> bool:
    observed_generation = (rs.status.observed_generation or 0) if rs.status else 0
    return (
        desired_replicas(rs) == 0
        and replica_counts.status_replicas(rs) == 0
        and (rs.metadata.generation or 0) <= observed_generation
    )
