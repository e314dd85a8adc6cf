"""Ranks pods for eviction and builds the eviction messages.

The logic follows the kubelet's eviction/helpers.go. The functions in this module do no I/O.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field

from edgekube.agent.kubelet.common.pod_priority import priority_of
from edgekube.agent.kubelet.common.pod_spec import all_containers, is_sidecar
from edgekube.agent.kubelet.eviction.plan import Observation
from edgekube.api import quantity
from edgekube.api.helpers.pod_phases import NOT_THE_CAUSE
from edgekube.api.quantity import format_binary
from edgekube.api.types import core_v1
from edgekube.config.eviction_settings import Threshold

NEGLIGIBLE_DISK_BYTES = 10 << 20
"""A pod that uses less has not filled a disk, even if the disk is only just below its threshold."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ContainerUsage:
    """The resource usage of one container.

    `memory` and `disk` are in bytes. `disk` includes the writable layer and the logs.
    """

    memory: int = 0
    disk: int = 0
    inodes: int = 0
    pids: int = 0


@dataclass(frozen=True, slots=True)
class PodUsage:
    """The resource usage of a pod's containers and local volumes.

    Volume sizes are in bytes. Volumes that are backed by memory are not included.
    """

    pod: core_v1.Pod
    containers: Mapping[str, ContainerUsage] = field(default_factory=dict)
    volumes: Mapping[str, int] = field(default_factory=dict)
    volume_inodes: int = 0

    def total(self, resource: str) -> int:
        """Return the pod's usage of "memory", "ephemeral-storage", "inodes" or "pids"."""
        return sum(TOTALS[resource](usage) for usage in self.containers.values()) + (
            sum(self.volumes.values())
            if resource == "ephemeral-storage"
            else self.volume_inodes
            if resource == "inodes"
            else 0
        )


TOTALS: Mapping[str, Callable[[ContainerUsage], int]] = {
    "memory": lambda use: use.memory,
    "ephemeral-storage": lambda use: use.disk,
    "inodes": lambda use: use.inodes,
    "pids": lambda use: use.pids,
}


def request_of(pod: core_v1.Pod, resource: str) -> int:
    """Return the pod's request for a resource in whole units, including the pod overhead.

    The request is the sum for containers and sidecars, or the peak during initialization if that is larger.
    """
    running = init_peak = 0
    for container in all_containers(pod):
        amount = _request(container, resource)
        if container in pod.spec.init_containers and not is_sidecar(container):
            init_peak = max(init_peak, running + amount)
        else:
            running += amount
    return max(running, init_peak) + quantity.value(pod.spec.overhead.get(resource, "0"))


def _request(container: core_v1.Container, resource: str) -> int:
    resources = container.resources or core_v1.ResourceRequirements()
    text = resources.requests.get(resource) or resources.limits.get(resource) or "0"
    return quantity.value(text)


def rank(usages: Sequence[PodUsage], resource: str) -> list[PodUsage]:
    """Sort pods in eviction order.

    Pods that exceed their requests come first. Ties are broken by lower priority, and then by higher usage.
    """
    if resource == "pids":
        return sorted(usages, key=lambda use: (priority_of(use.pod), -use.total(resource), _name(use.pod)))

    def sort_key(usage: PodUsage) -> tuple[bool, int, int, str]:
        # Inodes cannot be requested, so any usage exceeds the request.
        excess = usage.total(resource) - (0 if resource == "inodes" else request_of(usage.pod, resource))
        return excess <= 0, priority_of(usage.pod), -excess, _name(usage.pod)

    return sorted(usages, key=sort_key)


def _name(pod: core_v1.Pod) -> str:
    return f"{pod.metadata.namespace}/{pod.metadata.name}"


def message(threshold: Threshold, observation: Observation, usage: PodUsage) -> str:
    """Return the kubelet's status message for an evicted pod.

    Args:
        threshold: The threshold that caused the eviction.
        observation: The observed value of the threshold's signal.
        usage: The resource usage of the evicted pod.
    """
    resource = threshold.resource
    limit = format_binary(threshold.amount.of(observation.capacity))
    available = format_binary(observation.available)
    text = f"The node was low on resource: {resource}. Threshold quantity: {limit}, available: {available}. "
    if resource in ("inodes", "pids"):
        return text
    for container in all_containers(usage.pod):
        container_usage = usage.containers.get(container.name)
        used = TOTALS[resource](container_usage) if container_usage else 0
        requested = _request(container, resource)
        if used > requested:
            text += (
                f"Container {container.name} was using {format_binary(used)}, "
                f"request is {format_binary(requested)}, "
                f"has larger consumption of {resource}. "
            )
    shortage = threshold.amount.of(observation.capacity) - observation.available
    if resource == "ephemeral-storage" and not _may_have_filled_disk(usage, shortage):
        text += NOT_THE_CAUSE
    return text


def _may_have_filled_disk(usage: PodUsage, shortage: int) -> bool:
    """Return whether a pod uses the bytes that are missing, or can write to a volume that is not measured."""
    unmeasured = {
        volume.name
        for volume in usage.pod.spec.volumes
        if volume.host_path or volume.persistent_volume_claim or volume.ephemeral
    }
    mounts = (mount for container in all_containers(usage.pod) for mount in container.volume_mounts)
    if any(mount.name in unmeasured and not mount.read_only for mount in mounts):
        return True
    return usage.total("ephemeral-storage") >= max(shortage, NEGLIGIBLE_DISK_BYTES)


def exceeded_limit(usage: PodUsage) -> str:
    """Return a message about the local storage limit that a pod exceeds, or "" if it exceeds none."""
    for volume in usage.pod.spec.volumes:
        limit = volume.empty_dir.size_limit if volume.empty_dir else ""
        if limit and 0 < quantity.value(limit) < usage.volumes.get(volume.name, 0):
            return f'Usage of EmptyDir volume "{volume.name}" exceeds the limit "{limit}". '
    limits = {c.name: _disk_limit(c) for c in all_containers(usage.pod)}
    total = sum(limits[container.name] for container in usage.pod.spec.containers)
    if total and usage.total("ephemeral-storage") > total:
        return (
            f"Pod ephemeral local storage usage exceeds the total "
            f"limit of containers {format_binary(total)}. "
        )
    for name, container_usage in usage.containers.items():
        container_limit = limits.get(name, 0)
        if container_limit and container_usage.disk > container_limit:
            return (
                f"Container {name} exceeded its local ephemeral storage "
                f'limit "{format_binary(container_limit)}". '
            )
    return ""


def has_storage_limits(pod: core_v1.Pod) -> bool:
    """Return whether a pod has local storage limits, which apply even without disk pressure."""
    dirs = (volume.empty_dir for volume in pod.spec.volumes if volume.empty_dir)
    return has_writable_layer_limit(pod) or any(
        empty_dir.size_limit and empty_dir.medium != "Memory" for empty_dir in dirs
    )


def has_writable_layer_limit(pod: core_v1.Pod) -> bool:
    """Return whether any container has an ephemeral-storage limit, which covers its writable layer."""
    return any(_disk_limit(container) for container in all_containers(pod))


def _disk_limit(container: core_v1.Container) -> int:
    limits = container.resources.limits if container.resources else {}
    return quantity.value(limits.get("ephemeral-storage", "0"))
