"""Adds `volumeMounts` to the container statuses that a node reports (KEP-3857).

These fields only repeat the pod's spec, so the server fills them in and the node does not have to send them.
The functions in this module do no I/O.
"""

from msgspec.structs import replace

from edgekube.api.types import core_v1

Statuses = tuple[core_v1.ContainerStatus, ...]
MAX_CHARACTERS = 32 * 1024
"""The maximum total length of the names and paths of a pod's mounts.

Above it, no mounts are added, because the whole status could be rejected as too large.
"""


def with_volume_mounts(report: core_v1.PodStatus, spec: core_v1.PodSpec) -> core_v1.PodStatus:
    """Return the reported pod status with the volume mounts of each container filled in."""
    containers: tuple[core_v1.Container | core_v1.EphemeralContainer, ...] = (
        *spec.init_containers,
        *spec.containers,
        *spec.ephemeral_containers,
    )
    mounts = {each.name: each.volume_mounts for each in containers}
    if sum(len(one.name) + len(one.mount_path) for each in mounts.values() for one in each) > MAX_CHARACTERS:
        return report

    def completed(statuses: Statuses) -> Statuses:
        # `pop` uses each container's mounts only once. Otherwise, a node could multiply them by repeating a
        # container name.
        return tuple(
            replace(each, volume_mounts=tuple(map(_status, mounts.pop(each.name, ())))) for each in statuses
        )

    return replace(
        report,
        init_container_statuses=completed(report.init_container_statuses),
        container_statuses=completed(report.container_statuses),
        ephemeral_container_statuses=completed(report.ephemeral_container_statuses),
    )


def _status(mount: core_v1.VolumeMount) -> core_v1.VolumeMountStatus:
    # The container runtime does not support recursive read-only mounts. IfPossible falls back to Disabled,
    # and a container with Enabled does not start.
    return core_v1.VolumeMountStatus(
        name=mount.name,
        mount_path=mount.mount_path,
        read_only=mount.read_only or None,
        recursive_read_only="Disabled" if mount.read_only else "",
    )
