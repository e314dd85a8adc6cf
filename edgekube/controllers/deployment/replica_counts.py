"""Replica counts and limits of a Deployment and its ReplicaSets, and the annotations that hold them."""

from collections.abc import Iterable, Mapping

from edgekube.api.intstr import scaled
from edgekube.api.types import apps_v1
from edgekube.controllers.pods import desired_replicas

REVISION = "deployment.kubernetes.io/revision"
DESIRED_REPLICAS = "deployment.kubernetes.io/desired-replicas"
MAX_REPLICAS = "deployment.kubernetes.io/max-replicas"
NOT_COPIED = frozenset(
    {
        REVISION,
        DESIRED_REPLICAS,
        MAX_REPLICAS,
        "deployment.kubernetes.io/revision-history",
        "kubectl.kubernetes.io/last-applied-configuration",
        "deprecated.deployment.rollback.to",
    }
)
"""Annotations of a Deployment that are not copied to its ReplicaSets."""


def available_replicas(rs: apps_v1.ReplicaSet) -> int:
    """Return status.availableReplicas."""
    return (rs.status.available_replicas or 0) if rs.status else 0


def ready_replicas(rs: apps_v1.ReplicaSet) -> int:
    """Return status.readyReplicas."""
    return (rs.status.ready_replicas or 0) if rs.status else 0


def status_replicas(rs: apps_v1.ReplicaSet) -> int:
    """Return status.replicas: the pods that exist."""
    return rs.status.replicas if rs.status else 0


def _or_quarter(desired: int | str | None) -> int | str:
    return "25%" if desired is None else desired


def _fenceposts(deployment: apps_v1.Deployment) -> tuple[int, int]:
    """Return maxSurge and maxUnavailable as pods (ResolveFenceposts)."""
    strategy = deployment.spec.strategy
    if strategy is not None and strategy.type == "Recreate":
        return 0, 0
    rolling = (strategy and strategy.rolling_update) or apps_v1.RollingUpdateDeployment()
    total = desired_replicas(deployment)
    extra = scaled(_or_quarter(rolling.max_surge), total, round_up=True)
    fewer = scaled(_or_quarter(rolling.max_unavailable), total, round_up=False)
    # If both were 0, the rollout could neither add nor remove a pod.
    return (extra, fewer) if extra or fewer else (0, 1)


def max_surge(deployment: apps_v1.Deployment) -> int:
    """Return how many pods may exist above spec.replicas."""
    return _fenceposts(deployment)[0]


def max_unavailable(deployment: apps_v1.Deployment) -> int:
    """Return how many pods may be unavailable during a rollout."""
    return min(_fenceposts(deployment)[1], desired_replicas(deployment))


def active_replica_sets(sets: Iterable[apps_v1.ReplicaSet]) -> list[apps_v1.ReplicaSet]:
    """Return the ReplicaSets with spec.replicas above 0."""
    return [rs for rs in sets if desired_replicas(rs) > 0]


def _age(rs: apps_v1.ReplicaSet) -> tuple[str, str]:
    return rs.metadata.creation_timestamp, rs.metadata.name


def oldest_first(sets: Iterable[apps_v1.ReplicaSet]) -> list[apps_v1.ReplicaSet]:
    """Sort by creation."""
    return sorted(sets, key=_age)


def newest_first(sets: Iterable[apps_v1.ReplicaSet]) -> list[apps_v1.ReplicaSet]:
    """Sort by creation, the newest first."""
    return sorted(sets, key=_age, reverse=True)


def _number(annotations: Mapping[str, str], name: str, default: int) -> int:
    try:
        return int(annotations[name])
    except (KeyError, ValueError):
        return default


def revision_number(rs: apps_v1.ReplicaSet) -> int:
    """Return the revision annotation; 0 if missing."""
    return _number(rs.metadata.annotations, REVISION, 0)


def desired_replicas_annotation(rs: apps_v1.ReplicaSet, default: int) -> int:
    """Return the Deployment's spec.replicas at the time this ReplicaSet was last scaled."""
    return _number(rs.metadata.annotations, DESIRED_REPLICAS, default)


def max_replicas_annotation(rs: apps_v1.ReplicaSet, default: int) -> int:
    """Return spec.replicas + maxSurge at the time this ReplicaSet was last scaled."""
    return _number(rs.metadata.annotations, MAX_REPLICAS, default)


def annotations_to_copy(deployment: apps_v1.Deployment) -> dict[str, str]:
    """Return the annotations that ReplicaSets inherit, e.g. kubernetes.io/change-cause."""
    return {name: text for name, text in deployment.metadata.annotations.items() if name not in NOT_COPIED}
