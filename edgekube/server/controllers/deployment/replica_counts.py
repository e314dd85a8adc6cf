"""Reads the replica counts, rollout limits and annotations of Deployments and their ReplicaSets."""

from collections.abc import Iterable, Mapping

from edgekube.api.edge.board_annotations import MQTT_PENDING_ANNOTATION
from edgekube.api.intstr import scaled
from edgekube.api.types import apps_v1
from edgekube.lib.formats.integers import parse_unsigned
from edgekube.server.controllers.pods import desired_replicas

REVISION = "deployment.kubernetes.io/revision"
DESIRED_REPLICAS = "deployment.kubernetes.io/desired-replicas"
MAX_REPLICAS = "deployment.kubernetes.io/max-replicas"
NOT_COPIED = frozenset(
    {
        REVISION,
        DESIRED_REPLICAS,
        MAX_REPLICAS,
        MQTT_PENDING_ANNOTATION,
        "deployment.kubernetes.io/revision-history",
        "kubectl.kubernetes.io/last-applied-configuration",
        "deprecated.deployment.rollback.to",
    }
)
"""Annotations of a Deployment that are not copied to its ReplicaSets."""


def available_replicas(rs: apps_v1.ReplicaSet) -> int:
    """Return a ReplicaSet's `status.availableReplicas`, or 0 if it is unset."""
    return (rs.status.available_replicas or 0) if rs.status else 0


def ready_replicas(rs: apps_v1.ReplicaSet) -> int:
    """Return a ReplicaSet's `status.readyReplicas`, or 0 if it is unset."""
    return (rs.status.ready_replicas or 0) if rs.status else 0


def status_replicas(rs: apps_v1.ReplicaSet) -> int:
    """Return a ReplicaSet's `status.replicas`, which is the number of pods that exist."""
    return rs.status.replicas if rs.status else 0


def _or_default_percentage(desired: int | str | None) -> int | str:
    return "25%" if desired is None else desired


def _fenceposts(deployment: apps_v1.Deployment) -> tuple[int, int]:
    """Return `maxSurge` and `maxUnavailable` as numbers of pods (ResolveFenceposts in Kubernetes)."""
    strategy = deployment.spec.strategy
    if strategy is not None and strategy.type == "Recreate":
        return 0, 0
    rolling = (strategy and strategy.rolling_update) or apps_v1.RollingUpdateDeployment()
    total = desired_replicas(deployment)
    surge = scaled(_or_default_percentage(rolling.max_surge), total, round_up=True)
    unavailable = scaled(_or_default_percentage(rolling.max_unavailable), total, round_up=False)
    # If both were 0, the rollout could neither add nor remove a pod.
    return (surge, unavailable) if surge or unavailable else (0, 1)


def max_surge(deployment: apps_v1.Deployment) -> int:
    """Return how many pods a Deployment can have in addition to `spec.replicas` during a rollout."""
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
    """Return the ReplicaSets sorted by creation time, oldest first."""
    return sorted(sets, key=_age)


def newest_first(sets: Iterable[apps_v1.ReplicaSet]) -> list[apps_v1.ReplicaSet]:
    """Return the ReplicaSets sorted by creation time, newest first."""
    return sorted(sets, key=_age, reverse=True)


def _int_annotation(annotations: Mapping[str, str], name: str, default: int) -> int:
    value = parse_unsigned(annotations.get(name, ""))
    return default if value is None else value


def revision_number(rs: apps_v1.ReplicaSet) -> int:
    """Return the number in a ReplicaSet's revision annotation, or 0 if it is missing."""
    return _int_annotation(rs.metadata.annotations, REVISION, 0)


def desired_replicas_annotation(rs: apps_v1.ReplicaSet, default: int) -> int:
    """Return the Deployment's spec.replicas at the time this ReplicaSet was last scaled."""
    return _int_annotation(rs.metadata.annotations, DESIRED_REPLICAS, default)


def max_replicas_annotation(rs: apps_v1.ReplicaSet, default: int) -> int:
    """Return the number in a ReplicaSet's max-replicas annotation, or else `default`.

    The annotation records the Deployment's `spec.replicas` plus `maxSurge` at the time when the ReplicaSet
    was last scaled.
    """
    return _int_annotation(rs.metadata.annotations, MAX_REPLICAS, default)


def annotations_to_copy(deployment: apps_v1.Deployment) -> dict[str, str]:
    """Return the Deployment annotations that ReplicaSets inherit, such as kubernetes.io/change-cause."""
    return {name: text for name, text in deployment.metadata.annotations.items() if name not in NOT_COPIED}
