"""Plan of a Deployment: ReplicaSets to create, scale and delete, and the new status. Pure."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

import msgspec

from edgekube.api.types import apps_v1, meta_v1
from edgekube.controllers.controller_refs import controller_reference
from edgekube.controllers.deployment import replica_counts, rollout, status
from edgekube.controllers.deployment.status import Conditions
from edgekube.controllers.pods import desired_replicas
from edgekube.controllers.template_hash import HASH_LABEL, is_same_template, template_hash, with_hash_label
from edgekube.lib.clock import ParseTime, parse_time

DEFAULT_HISTORY_LIMIT = 10


@dataclass(frozen=True, slots=True)
class Plan:
    """Writes for one Deployment, in this order; `requeue_after`: seconds until progressDeadlineSeconds is over."""

    create: apps_v1.ReplicaSet | None
    updates: tuple[tuple[apps_v1.ReplicaSet, apps_v1.ReplicaSet], ...]
    """ReplicaSets as they are and as they should be."""
    delete: tuple[apps_v1.ReplicaSet, ...]
    revision: str
    """Revision annotation for the Deployment; "" keeps the current one."""
    status: apps_v1.DeploymentStatus
    requeue_after: float | None


@dataclass(frozen=True, slots=True)
class _Step:
    """New sizes by ReplicaSet name, and the size of a ReplicaSet to create (None: none)."""

    sizes: Mapping[str, int]
    create: int | None = None


def plan(
    deployment: apps_v1.Deployment,
    sets: Sequence[apps_v1.ReplicaSet],
    running: Mapping[str, int],
    now: float,
    *,
    parse: ParseTime = parse_time,
) -> Plan:
    """Plan the next step for a Deployment with ReplicaSets `sets`; `running` counts pods by ReplicaSet uid."""
    new = find_new_replica_set(deployment, sets)
    olds = [rs for rs in replica_counts.oldest_first(sets) if rs is not new]
    conditions = Conditions(deployment.status.conditions, now, parse)
    if deployment.metadata.deletion_timestamp:
        counts = status.count_replicas(deployment, new, sets, conditions)
        return Plan(None, (), (), "", counts, None)
    status.update_paused_condition(deployment, conditions)
    paused = bool(deployment.spec.paused)
    resizing = paused or rollout.is_scaling(deployment, sets)
    step = (
        _Step(rollout.scale_proportionally(deployment, new, olds))
        if resizing
        else _step(deployment, new, olds, running)
    )
    number = max([replica_counts.revision_number(rs) for rs in olds], default=0) + 1
    created = None if step.create is None else new_replica_set(deployment, step.create, number)
    if new is not None:
        number = max(number, replica_counts.revision_number(new))
    drafts = {rs.metadata.name: _draft(deployment, rs, step.sizes, number if rs is new else 0) for rs in sets}
    updates = tuple((rs, drafts[rs.metadata.name]) for rs in sets if drafts[rs.metadata.name] != rs)
    planned = [*drafts.values(), *([created] if created else [])]
    _update_progressing(deployment, new, created, conditions)
    desired = _status(
        deployment,
        drafts[new.metadata.name] if new else created,
        planned,
        conditions,
        rolling=not resizing,
    )
    done = paused or (not resizing and not updates and status.is_complete(deployment, desired))
    left = status.seconds_left(deployment, conditions)
    return Plan(
        create=created,
        updates=updates,
        delete=_replica_sets_to_delete(deployment, olds) if done else (),
        revision=str(number) if new or created else "",
        status=desired,
        requeue_after=None
        if left is None or paused or status.is_complete(deployment, desired)
        else max(left, 0) + 1,
    )


def find_new_replica_set(
    deployment: apps_v1.Deployment, sets: Sequence[apps_v1.ReplicaSet]
) -> apps_v1.ReplicaSet | None:
    """Return the oldest ReplicaSet with the current template; None if there is none."""
    for rs in replica_counts.oldest_first(sets):
        if is_same_template(rs.spec.template, deployment.spec.template):
            return rs
    return None


def new_replica_set(deployment: apps_v1.Deployment, size: int, revision: int) -> apps_v1.ReplicaSet:
    """Return a ReplicaSet with the current template."""
    value = template_hash(deployment.spec.template, deployment.status.collision_count or 0)
    template = with_hash_label(deployment.spec.template, value)
    selector = deployment.spec.selector
    assert template.metadata is not None
    return apps_v1.ReplicaSet(
        metadata=meta_v1.ObjectMeta(
            name=f"{deployment.metadata.name}-{value}",
            namespace=deployment.metadata.namespace,
            labels=template.metadata.labels,
            annotations={
                **replica_counts.annotations_to_copy(deployment),
                **_sizing(deployment),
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


def _step(
    deployment: apps_v1.Deployment,
    new: apps_v1.ReplicaSet | None,
    olds: Sequence[apps_v1.ReplicaSet],
    running: Mapping[str, int],
) -> _Step:
    if rollout.is_recreate(deployment):
        if sizes := rollout.scale_to_zero(olds):
            return _Step(sizes)
        if any(replica_counts.status_replicas(rs) or running.get(rs.metadata.uid) for rs in olds):
            return _Step({})
    size = desired_replicas(new) if new else 0
    total = size + sum(map(desired_replicas, olds))
    goal = rollout.scale_up_new(deployment, size, total)
    if new is None:
        return _Step({}, create=goal)
    if goal != size:
        return _Step({new.metadata.name: goal})
    return _Step(rollout.scale_down_old(deployment, new, olds))


def _draft(
    deployment: apps_v1.Deployment, rs: apps_v1.ReplicaSet, sizes: Mapping[str, int], revision: int
) -> apps_v1.ReplicaSet:
    """Return `rs` with its new size and annotations; `revision` is 0 for old ReplicaSets, which keep theirs."""
    annotations = dict(rs.metadata.annotations)
    spec = rs.spec
    if rs.metadata.name in sizes:
        annotations |= _sizing(deployment)
        spec = msgspec.structs.replace(spec, replicas=sizes[rs.metadata.name])
    if revision:
        annotations |= {
            **replica_counts.annotations_to_copy(deployment),
            replica_counts.REVISION: str(revision),
        }
        spec = msgspec.structs.replace(spec, min_ready_seconds=deployment.spec.min_ready_seconds)
    meta = msgspec.structs.replace(rs.metadata, annotations=annotations)
    return msgspec.structs.replace(rs, metadata=meta, spec=spec)


def _sizing(deployment: apps_v1.Deployment) -> dict[str, str]:
    goal = desired_replicas(deployment)
    return {
        replica_counts.DESIRED_REPLICAS: str(goal),
        replica_counts.MAX_REPLICAS: str(goal + replica_counts.max_surge(deployment)),
    }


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
) -> apps_v1.DeploymentStatus:
    counts = status.count_replicas(deployment, new, sets, conditions)
    if not rolling:
        return counts
    status.copy_replica_failure(new, sets, conditions)
    return status.update_progress(deployment, new, counts, conditions)


def _replica_sets_to_delete(
    deployment: apps_v1.Deployment, olds: Sequence[apps_v1.ReplicaSet]
) -> tuple[apps_v1.ReplicaSet, ...]:
    """Return old ReplicaSets without pods to delete: the lowest revisions over revisionHistoryLimit."""
    limit = deployment.spec.revision_history_limit
    alive = [rs for rs in olds if not rs.metadata.deletion_timestamp]
    surplus = max(len(alive) - (DEFAULT_HISTORY_LIMIT if limit is None else limit), 0)
    ranked = sorted(alive, key=replica_counts.revision_number)[:surplus]
    return tuple(rs for rs in ranked if _idle(rs))


def _idle(rs: apps_v1.ReplicaSet) -> bool:
    seen = (rs.status.observed_generation or 0) if rs.status else 0
    return (
        desired_replicas(rs) == 0
        and replica_counts.status_replicas(rs) == 0
        and (rs.metadata.generation or 0) <= seen
    )
