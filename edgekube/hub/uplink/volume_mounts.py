"""`volumeMounts` of container statuses (KEP-3857). They repeat the pod's spec, so no node spends its link on them. Pure."""

from msgspec.structs import replace

from edgekube.api.types import core_v1

Statuses = tuple[core_v1.ContainerStatus, ...]
MAX_CHARACTERS = 32 * 1024
"""Of a pod's mounts, by name and path; with more none are shown, lest the whole status be refused as too large."""


def with_volume_mounts(report: core_v1.PodStatus, spec: core_v1.PodSpec) -> core_v1.PodStatus:
    """Return a node's report with each container's mounts."""
    containers: tuple[core_v1.Container | core_v1.EphemeralContainer, ...] = (
        *spec.init_containers,
        *spec.containers,
        *spec.ephemeral_containers,
    )
    mounts = {each.name: each.volume_mounts for each in containers}
    if sum(len(one.name) + len(one.mount_path) for each in mounts.values() for one in each) > MAX_CHARACTERS:
        return report

    def completed(statuses: Statuses) -> Statuses:
        # Each container's once: a node that repeats a name would multiply them.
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
    # No node's runtime mounts recursively read-only: IfPossible is not, and Enabled does not start.
    return core_v1.VolumeMountStatus(
        name=mount.name,
        mount_path=mount.mount_path,
        read_only=mount.read_only or None,
        recursive_read_only="Disabled" if mount.read_only else "",
    )
