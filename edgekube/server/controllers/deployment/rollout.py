"""Computes the next size of each ReplicaSet during a Deployment's rollout (pkg/controller/deployment).

In this module, `new` is the ReplicaSet with the current template and `olds` are all the others. Results map
ReplicaSet names to sizes. A ReplicaSet that is not listed keeps its size.

A RollingUpdate alternates between two steps, one per reconcile. `scale_up_new` adds as many pods as
`maxSurge` allows, and `scale_down_old` removes as many as `maxUnavailable` allows.

This example has 4 replicas, `maxSurge` 1 and `maxUnavailable` 1. Sizes are shown as old/new, and * marks new
pods that are not available yet:

    4/0 → 4/1* → 3/1* → 3/2* → (the new pods become available) → 1/2 → 1/4* → 0/4
"""

import math
from collections.abc import Iterable, Mapping, Sequence

from edgekube.api.edge.offline_pods import offline_reason
from edgekube.api.edge.offline_policy import REPLACEABLE
from edgekube.api.helpers.pod_phases import TERMINAL_PHASES
from edgekube.api.types import apps_v1, core_v1
from edgekube.server.controllers.deployment.replica_counts import (
    active_replica_sets,
    available_replicas,
    desired_replicas_annotation,
    max_replicas_annotation,
    max_surge,
    max_unavailable,
    newest_first,
    oldest_first,
)
from edgekube.server.controllers.pods import desired_replicas

Sizes = Mapping[str, int]
RECREATE = "Recreate"


def delays_recreation(pod: core_v1.Pod) -> bool:
    """Return whether the Recreate strategy must wait for an old pod to stop.

    It does not wait for a pod on an offline node beside which the ReplicaSet may already run a replacement.
    """
    return pod.status.phase not in TERMINAL_PHASES and offline_reason(pod) != REPLACEABLE


def is_recreate(deployment: apps_v1.Deployment) -> bool:
    """Return whether a Deployment uses Recreate, which stops all old pods before creating new ones."""
    strategy = deployment.spec.strategy
    return strategy is not None and strategy.type == RECREATE


def scale_up_new(deployment: apps_v1.Deployment, size_now: int, total: int) -> int:
    """Return the next size of the new ReplicaSet, as far as `maxSurge` allows.

    Args:
        deployment: The Deployment.
        size_now: The current size of the new ReplicaSet.
        total: The combined size of all the Deployment's ReplicaSets.
    """
    target = desired_replicas(deployment)
    if size_now >= target or is_recreate(deployment):
        return target
    # If all old pods may stop at once, a surge keeps none of them running. It would only push the new pods
    # away from the nodes that have downloaded their images. Kubernetes surges in that case too.
    surge = max_surge(deployment) if max_unavailable(deployment) < target else 0
    room = target + surge - total
    return size_now + max(0, min(room, target - size_now))


def scale_down_old(
    deployment: apps_v1.Deployment, new: apps_v1.ReplicaSet, olds: Iterable[apps_v1.ReplicaSet]
) -> Sizes:
    """Return reduced sizes for the old ReplicaSets, as far as `maxUnavailable` allows.

    Unavailable pods are removed before available ones.

    Args:
        deployment: The Deployment.
        new: The ReplicaSet with the current template.
        olds: All other ReplicaSets of the Deployment.
    """
    targets = oldest_first(active_replica_sets(olds))
    min_available = desired_replicas(deployment) - max_unavailable(deployment)
    total = desired_replicas(new) + sum(map(desired_replicas, targets))
    # The number of pods that can be removed now. New pods that are not available yet do not count. Otherwise,
    # a rollout of a broken template could continue until no working pod is left.
    removable = total - min_available - (desired_replicas(new) - available_replicas(new))
    if not targets or removable <= 0:
        return {}
    sizes = {rs.metadata.name: desired_replicas(rs) for rs in targets}
    # Remove unavailable pods first, because that does not reduce availability.
    for rs in targets:
        unavailable = min(removable, max(0, sizes[rs.metadata.name] - available_replicas(rs)))
        sizes[rs.metadata.name] -= unavailable
        removable -= unavailable
    # Then remove available pods, down to the required minimum.
    healthy = available_replicas(new) + sum(map(available_replicas, targets)) - min_available
    for rs in targets:
        removed = max(0, min(healthy, sizes[rs.metadata.name]))
        sizes[rs.metadata.name] -= removed
        healthy -= removed
    return {
        rs.metadata.name: sizes[rs.metadata.name]
        for rs in targets
        if sizes[rs.metadata.name] != desired_replicas(rs)
    }


def scale_to_zero(olds: Iterable[apps_v1.ReplicaSet]) -> Sizes:
    """Map the name of each old ReplicaSet that still has replicas to a new size of 0."""
    return {rs.metadata.name: 0 for rs in active_replica_sets(olds)}


def is_scaling(deployment: apps_v1.Deployment, sets: Iterable[apps_v1.ReplicaSet]) -> bool:
    """Return whether a Deployment's `spec.replicas` has changed since its ReplicaSets were scaled."""
    return any(
        desired_replicas_annotation(rs, desired_replicas(deployment)) != desired_replicas(deployment)
        for rs in active_replica_sets(sets)
    )


def scale_proportionally(
    deployment: apps_v1.Deployment, new: apps_v1.ReplicaSet | None, olds: Sequence[apps_v1.ReplicaSet]
) -> Sizes:
    """Return the sizes of a Deployment's ReplicaSets after its `spec.replicas` has changed.

    During a rollout, the change is split among the ReplicaSets in proportion to their sizes.

    Args:
        deployment: The Deployment.
        new: The ReplicaSet with the current template, or None if it does not exist yet.
        olds: All other ReplicaSets of the Deployment.
    """
    target = desired_replicas(deployment)
    single = _active_or_latest(new, olds)
    if single is not None:
        return {single.metadata.name: target}
    if (
        new is not None
        and desired_replicas(new) == target == desired_replicas_annotation(new, -1)
        and available_replicas(new) == target
    ):
        return scale_to_zero(olds)
    if is_recreate(deployment):
        return {}
    sets = active_replica_sets([*olds, *([new] if new else [])])
    allowed = target + max_surge(deployment) if target > 0 else 0
    add = allowed - sum(map(desired_replicas, sets))
    if add == 0:
        return {rs.metadata.name: desired_replicas(rs) for rs in sets}
    ordered = newest_first(sets) if add > 0 else oldest_first(sets)
    return _distribute(deployment, sorted(ordered, key=desired_replicas, reverse=True), add)


def _distribute(deployment: apps_v1.Deployment, sets: Sequence[apps_v1.ReplicaSet], add: int) -> Sizes:
    """Distribute `add` replicas among `sets`, which must be sorted largest first.

    A negative number removes replicas. The largest ReplicaSet absorbs any rounding error.
    """
    sizes: dict[str, int] = {}
    added = 0
    for rs in sets:
        remaining = add - added
        share = _fraction(deployment, rs)
        share = min(share, remaining) if add > 0 else max(share, remaining)
        sizes[rs.metadata.name] = desired_replicas(rs) + share
        added += share
    largest = sets[0].metadata.name
    sizes[largest] = max(0, sizes[largest] + add - added)
    return sizes


def _fraction(deployment: apps_v1.Deployment, rs: apps_v1.ReplicaSet) -> int:
    """Return how many replicas a ReplicaSet gains or loses when its Deployment is scaled.

    The ReplicaSet keeps its share of the Deployment's total, which is `spec.replicas` plus `maxSurge`.
    """
    target = desired_replicas(deployment)
    if target == 0:
        return -desired_replicas(rs)
    before = max_replicas_annotation(rs, deployment.status.replicas or 0)
    if before <= 0:
        return 0
    ideal = desired_replicas(rs) * (target + max_surge(deployment)) / before
    return math.floor(ideal + 0.5) - desired_replicas(rs)


def _active_or_latest(
    new: apps_v1.ReplicaSet | None, olds: Sequence[apps_v1.ReplicaSet]
) -> apps_v1.ReplicaSet | None:
    """Return the Deployment's only ReplicaSet that has replicas.

    If no ReplicaSet has replicas, return the newest ReplicaSet. Return None if several have replicas, or if
    there are no ReplicaSets.
    """
    running = active_replica_sets([*olds, *([new] if new else [])])
    if len(running) > 1:
        return None
    if running:
        return running[0]
    return new or next(iter(newest_first(olds)), None)
