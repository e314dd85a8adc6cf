"""Reads values from a pod spec that several parts of the kubelet need."""

from collections.abc import Iterator

import msgspec

from edgekube.api.edge.pod_rollouts import update_of
from edgekube.api.edge.pushed_images import pod_spec_images
from edgekube.api.helpers import qos
from edgekube.api.types import core_v1

DEFAULT_GRACE_SECONDS = 30.0


def is_sidecar(container: core_v1.Container) -> bool:
    """Return whether an init container is a sidecar, which runs for the pod's lifetime (KEP-753)."""
    return container.restart_policy == "Always"


def all_containers(pod: core_v1.Pod) -> Iterator[core_v1.Container]:
    """Yield the pod's init containers and then its regular containers."""
    yield from pod.spec.init_containers
    yield from pod.spec.containers


def ephemeral_containers(pod: core_v1.Pod) -> Iterator[core_v1.Container]:
    """Yield the pod's ephemeral containers, converted to Container objects.

    The conversion drops targetContainerName, the only field that a Container lacks.
    """
    for ephemeral in pod.spec.ephemeral_containers:
        fields = {name: getattr(ephemeral, name) for name in core_v1.Container.__struct_fields__}
        yield core_v1.Container(**fields)


def every_container(pod: core_v1.Pod) -> Iterator[core_v1.Container]:
    """Yield init containers, containers, and ephemeral containers."""
    yield from all_containers(pod)
    yield from ephemeral_containers(pod)


def has_loopback_host_port(pod: core_v1.Pod) -> bool:
    """Return whether the pod has a hostPort that is reachable on the node's loopback addresses."""
    ports = (port for container in all_containers(pod) for port in container.ports if port.host_port)
    return not pod.spec.host_network and any(
        port.host_ip in {"", "0.0.0.0"} or port.host_ip.startswith("127.") for port in ports
    )


def target_of(pod: core_v1.Pod, name: str) -> str:
    """Return the targetContainerName of the ephemeral container `name`, or "" if it has none."""
    found = (item.target_container_name for item in pod.spec.ephemeral_containers if item.name == name)
    return next(found, "")


def container_named(pod: core_v1.Pod, name: str) -> core_v1.Container | None:
    """Return the regular, init or ephemeral container with this name, or None if there is none."""
    return next((container for container in every_container(pod) if container.name == name), None)


def qos_class(pod: core_v1.Pod) -> str:
    """Return the pod's QoS class (Guaranteed, Burstable or BestEffort), using the kubelet's rules."""
    return qos.qos_class(msgspec.to_builtins(pod.spec))


def grace_of(pod: core_v1.Pod) -> float:
    """Return the pod's termination grace period in seconds, which is at least 1.

    The grace period of a deletion request takes precedence over the one in the spec.
    """
    meta = pod.metadata
    if meta.deletion_timestamp and meta.deletion_grace_period_seconds is not None:
        return max(float(meta.deletion_grace_period_seconds), 1.0)
    seconds = pod.spec.termination_grace_period_seconds
    return DEFAULT_GRACE_SECONDS if seconds is None else max(float(seconds), 1.0)


def full_name(pod: core_v1.Pod) -> str:
    """Return `name_namespace(uid)`, the form in which kubelet events refer to a pod."""
    return f"{pod.metadata.name}_{pod.metadata.namespace}({pod.metadata.uid})"


def port_number(container: core_v1.Container, port: int | str) -> int:
    """Resolve a container port name or number to a number. Return 0 if the name is unknown."""
    if isinstance(port, int):
        return port
    if port.isdecimal():
        return int(port)
    return next((item.container_port for item in container.ports if item.name == port), 0)


def image_references(pod: core_v1.Pod) -> set[str]:
    """Return the images of a pod's containers of all kinds, of its image volumes and of its next version."""
    update = update_of(pod)
    return pod_spec_images(pod.spec).union(update.images if update else ())


def is_long_running(pod: core_v1.Pod, container: core_v1.Container) -> bool:
    """Return whether a container restarts after every exit, unlike one that runs to completion."""
    is_main = any(each.name == container.name for each in pod.spec.containers)
    inherited = (pod.spec.restart_policy or "Always") if is_main else ""
    return (container.restart_policy or inherited) == "Always" and not container.restart_policy_rules
