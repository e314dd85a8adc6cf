"""Reduces a pod to the settings that a node can refuse before the pod exists."""

from edgekube.api.types import core_v1


def outline_of(spec: core_v1.PodSpec) -> core_v1.PodSpec:
    """Return the settings that the agent's `StartChecks` read. They contain no configuration of the app."""

    def reduce(container: core_v1.Container) -> core_v1.Container:
        return core_v1.Container(
            name=container.name,
            image=container.image,
            restart_policy=container.restart_policy,
            security_context=container.security_context,
            volume_mounts=tuple(
                mount
                for mount in container.volume_mounts
                if mount.recursive_read_only or (spec.runtime_class_name and not mount.read_only)
            ),
        )

    containers = tuple(map(reduce, spec.containers))
    init_containers = tuple(map(reduce, spec.init_containers))
    mounted = {mount.name for each in (*containers, *init_containers) for mount in each.volume_mounts}
    return core_v1.PodSpec(
        containers=containers,
        init_containers=init_containers,
        volumes=tuple(each for each in spec.volumes if each.host_path or each.name in mounted),
        host_ipc=spec.host_ipc,
        host_network=spec.host_network,
        host_pid=spec.host_pid,
        host_users=spec.host_users,
        runtime_class_name=spec.runtime_class_name,
        security_context=spec.security_context,
        share_process_namespace=spec.share_process_namespace,
    )
