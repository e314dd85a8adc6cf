"""
Rollout arithmetic: the next size of each ReplicaSet of a Deployment (pkg/controller/deployment).

`new` is the ReplicaSet with the current template, `olds` are the others. Results map names to sizes and leave
out ReplicaSets that keep theirs. A RollingUpdate alternates two moves, one each time it is reconciled:
`scale_up_new` as far as maxSurge allows, `scale_down_old` as far as maxUnavailable allows.

Example with replicas 4, maxSurge 1, maxUnavailable 1, as old/new (* = new pods not available yet):
4/0 → 4/1* → 3/1* → 3/2*, and once those are available → 1/2 → 1/4* → 0/4.
"""

import math
from collections.abc import Iterable, Mapping, Sequence

from edgekube.api.types import apps_v1
from edgekube.controllers.deployment.replica_counts import (
    active_replica_sets,
    available_replicas,
    desired_replicas_annotation,
    max_replicas_annotation,
    max_surge,
    max_unavailable,
    newest_first,
    oldest_first,
)
from edgekube.controllers.pods import desired_replicas

Sizes = Mapping[str, int]
RECREATE = "Recreate"


def is_recreate(deployment: apps_v1.Deployment) -> bool:
    """Tell whether the strategy is Recreate: all old pods terminate before the first new one is created."""
    strategy = deployment.spec.strategy
    return strategy is not None and strategy.type == RECREATE


def scale_up_new(deployment: apps_v1.Deployment, size_now: int, total: int) -> int:
    """Return the next size of the new ReplicaSet; `total` is the size of all ReplicaSets together."""
    goal = desired_replicas(deployment)
    if size_now >= goal or is_recreate(deployment):
        return goal
    room = goal + max_surge(deployment) - total
    return size_now + max(0, min(room, goal - size_now))


def scale_down_old(
    deployment: apps_v1.Deployment, new: apps_v1.ReplicaSet, olds: Iterable[apps_v1.ReplicaSet]
) -> Sizes:
    """Return smaller sizes for old ReplicaSets: first their unavailable pods, then as maxUnavailable allows."""
    targets = oldest_first(active_replica_sets(olds))
    floor = desired_replicas(deployment) - max_unavailable(deployment)
    total = desired_replicas(new) + sum(map(desired_replicas, targets))
    # Pods that may go now. New pods that are not available yet do not count, or the rollout could go on with
    # a broken template until no working pod is left.
    spare = total - floor - (desired_replicas(new) - available_replicas(new))
    if not targets or spare <= 0:
        return {}
    sizes = {rs.metadata.name: desired_replicas(rs) for rs in targets}
    # Pods that are not available serve nobody: they go first, and cost no availability.
    for rs in targets:
        broken = min(spare, max(0, sizes[rs.metadata.name] - available_replicas(rs)))
        sizes[rs.metadata.name] -= broken
        spare -= broken
    # Then available pods, as many as there are above the minimum.
    healthy = available_replicas(new) + sum(map(available_replicas, targets)) - floor
    for rs in targets:
        fewer = max(0, min(healthy, sizes[rs.metadata.name]))
        sizes[rs.metadata.name] -= fewer
        healthy -= fewer
    return {
        rs.metadata.name: sizes[rs.metadata.name]
        for rs in targets
        if sizes[rs.metadata.name] != desired_replicas(rs)
    }


def scale_to_zero(olds: Iterable[apps_v1.ReplicaSet]) -> Sizes:
    """Return size 0 for every old ReplicaSet that has replicas."""
    return {rs.metadata.name: 0 for rs in active_replica_sets(olds)}


def is_scaling(deployment: apps_v1.Deployment, sets: Iterable[apps_v1.ReplicaSet]) -> bool:
    """Tell whether spec.replicas changed since the ReplicaSets were last scaled."""
    return any(
        desired_replicas_annotation(rs, desired_replicas(deployment)) != desired_replicas(deployment)
        for rs in active_replica_sets(sets)
    )


def scale_proportionally(
    deployment: apps_v1.Deployment, new: apps_v1.ReplicaSet | None, olds: Sequence[apps_v1.ReplicaSet]
) -> Sizes:
    """Return sizes after a change of spec.replicas; during a rollout each ReplicaSet gets its share of the change."""
    goal = desired_replicas(deployment)
    alone = _active_or_latest(new, olds)
    if alone is not None:
        return {alone.metadata.name: goal}
    if (
        new is not None
        and desired_replicas(new) == goal == desired_replicas_annotation(new, -1)
        and available_replicas(new) == goal
    ):
        return scale_to_zero(olds)
    if is_recreate(deployment):
        return {}
    sets = active_replica_sets([*olds, *([new] if new else [])])
    allowed = goal + max_surge(deployment) if goal > 0 else 0
    add = allowed - sum(map(desired_replicas, sets))
    if add == 0:
        return {rs.metadata.name: desired_replicas(rs) for rs in sets}
    ordered = newest_first(sets) if add > 0 else oldest_first(sets)
    return _distribute(deployment, sorted(ordered, key=desired_replicas, reverse=True), add)


def _distribute(deployment: apps_v1.Deployment, sets: Sequence[apps_v1.ReplicaSet], add: int) -> Sizes:
    """Share `add` replicas (negative: remove) among `sets`, the largest first; it also takes what rounding left over."""
    sizes: dict[str, int] = {}
    added = 0
    for rs in sets:
        left = add - added
        share = _fraction(deployment, rs)
        share = min(share, left) if add > 0 else max(share, left)
        sizes[rs.metadata.name] = desired_replicas(rs) + share
        added += share
    largest = sets[0].metadata.name
    sizes[largest] = max(0, sizes[largest] + add - added)
    return sizes


def _fraction(deployment: apps_v1.Deployment, rs: apps_v1.ReplicaSet) -> int:
    """Return the change that keeps the ReplicaSet's share of all replicas, maxSurge included."""
    goal = desired_replicas(deployment)
    if goal == 0:
        return -desired_replicas(rs)
    before = max_replicas_annotation(rs, deployment.status.replicas or 0)
    if before <= 0:
        return 0
    ideal = desired_replicas(rs) * (goal + max_surge(deployment)) / before
    return math.floor(ideal + 0.5) - desired_replicas(rs)


def _active_or_latest(
    new: apps_v1.ReplicaSet | None, olds: Sequence[apps_v1.ReplicaSet]
) -> apps_v1.ReplicaSet | None:
    """Return the only ReplicaSet with replicas, or the newest if none has any; None if several have."""
    running = active_replica_sets([*olds, *([new] if new else [])])
    if len(running) > 1:
        return None
    if running:
        return running[0]
    return new or next(iter(newest_first(olds)), None)
