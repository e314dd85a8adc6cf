"""Converts between ReplicationControllers and ReplicaSets (pkg/controller/replication/conversion.go)."""

import msgspec

from edgekube.api.types import apps_v1, core_v1, meta_v1


def as_replica_set(owner: core_v1.ReplicationController) -> apps_v1.ReplicaSet:
    """Convert a ReplicationController to the equivalent ReplicaSet."""
    spec = owner.spec
    status = None
    if owner.status is not None:
        status = msgspec.convert(owner.status, apps_v1.ReplicaSetStatus, from_attributes=True)
    return apps_v1.ReplicaSet(
        api_version=owner.api_version,
        kind=owner.kind,
        metadata=owner.metadata,
        spec=apps_v1.ReplicaSetSpec(
            selector=meta_v1.LabelSelector(match_labels=spec.selector),
            replicas=spec.replicas,
            min_ready_seconds=spec.min_ready_seconds,
            template=spec.template,
        ),
        status=status,
    )


def with_status(
    owner: core_v1.ReplicationController, status: apps_v1.ReplicaSetStatus
) -> core_v1.ReplicationController:
    """Return a copy of a ReplicationController with its status converted from a ReplicaSet status."""
    converted = msgspec.convert(status, core_v1.ReplicationControllerStatus, from_attributes=True)
    return msgspec.structs.replace(owner, status=converted)
