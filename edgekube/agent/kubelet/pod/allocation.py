"""Tracks the resources granted to containers, for in-place pod resize (KEP-1287).

The granted resources can be less than the pod currently requests. At first they are the resources that each
container was created with, which are stored in a container label. After a resize, they are stored in a small
file in the pod's directory, so that they survive an agent restart or a reboot.
"""

from collections.abc import Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from decimal import Decimal
from pathlib import Path

import msgspec

from edgekube.agent.kubelet.common import container_labels
from edgekube.agent.kubelet.common.pod_folder import PodFolder
from edgekube.agent.kubelet.common.pod_spec import qos_class
from edgekube.api import quantity
from edgekube.api.helpers.pod_phases import TERMINAL_PHASES
from edgekube.api.helpers.pod_resources import of_pod
from edgekube.api.types import core_v1
from edgekube.host.runtime.base import ContainerInfo
from edgekube.lib.filesystem.checked import StateFile

GrantedResources = dict[str, core_v1.ResourceRequirements]
"""Resources by container name."""
WHOLE_POD = ""
"""The key that stands for the pod itself in mappings of containers, for pod-level resources (KEP-2837)."""
NO_RESOURCES = core_v1.ResourceRequirements()


@dataclass(frozen=True, slots=True)
class FreeResources:
    """The node's allocatable resources and the amounts that other pods use.

    CPU is in millicores, and memory is in bytes.
    """

    capacity: Mapping[str, int]
    used: Mapping[str, int]


def requested_resources(pod: core_v1.Pod) -> GrantedResources:
    """Return the resources in the pod spec by container name, including pod-level resources."""
    found = {
        container.name: container.resources or NO_RESOURCES
        for container in (*pod.spec.containers, *pod.spec.init_containers)
    }
    return found if pod.spec.resources is None else found | {WHOLE_POD: pod.spec.resources}


def effective_resources(
    own: core_v1.ResourceRequirements | None, shared: core_v1.ResourceRequirements | None
) -> core_v1.ResourceRequirements:
    """Return a container's resources, with missing limits filled in from the pod-level limits.

    Programs read the limits of their own cgroup to decide how much memory and CPU to use, so the limits must
    also be set on the container.
    """
    own = own or NO_RESOURCES
    return own if shared is None else msgspec.structs.replace(own, limits=shared.limits | own.limits)


def with_granted_resources(
    pod: core_v1.Pod, grant: Mapping[str, core_v1.ResourceRequirements]
) -> core_v1.Pod:
    """Return the pod with the resources in its spec replaced by those allocated on the node.

    The two differ while an in-place resize is pending.
    """
    if not grant or grant == requested_resources(pod):
        return pod

    def own(container: core_v1.Container) -> core_v1.Container:
        resources = grant.get(container.name, container.resources)
        return msgspec.structs.replace(container, resources=resources)

    spec = msgspec.structs.replace(
        pod.spec,
        resources=grant.get(WHOLE_POD),
        containers=tuple(own(container) for container in pod.spec.containers),
        init_containers=tuple(own(container) for container in pod.spec.init_containers),
    )
    return msgspec.structs.replace(pod, spec=spec)


def requests_of(pod: core_v1.Pod) -> dict[str, int]:
    """Return the pod's total requests, with CPU in millicores and memory in bytes."""
    found = of_pod(msgspec.to_builtins(pod.spec), "requests")
    return {"cpu": int(found.get("cpu", Decimal(0)) * 1000), "memory": int(found.get("memory", Decimal(0)))}


def resources_label(resources: core_v1.ResourceRequirements | None) -> dict[str, str]:
    """Return the container label that records the resources a container is created with."""
    return {container_labels.RESOURCES: msgspec.json.encode(resources or NO_RESOURCES).decode()}


def resources_at_creation(info: ContainerInfo) -> core_v1.ResourceRequirements | None:
    """Return the resources that a container was created with, or None if it has no such label."""
    text = info.labels.get(container_labels.RESOURCES)
    return msgspec.json.decode(text, type=core_v1.ResourceRequirements) if text else None


class Allocations:
    """Stores the CPU and memory that this node has allocated to each pod, for in-place resize."""

    def __init__(self, pods_dir: Path) -> None:
        self._pods_dir = pods_dir
        self._known: dict[str, GrantedResources] = {}
        self._waiting: list[str] = []
        """The UIDs of the pods that are waiting for a resize, oldest first."""

    def load(self, pod: core_v1.Pod, infos: Iterable[ContainerInfo]) -> GrantedResources:
        """Load the CPU and memory that the node has allocated to a pod.

        If no allocation was recorded, the resources in the pod's spec are used.
        """
        newest = sorted(infos, key=lambda info: container_labels.attempt_of(info.labels))
        known = {
            info.labels.get(container_labels.CONTAINER_NAME, ""): resources_at_creation(info)
            for info in newest
        } | (self._file(pod).load() or {})
        grant = {name: known.get(name) or own for name, own in requested_resources(pod).items()}
        self._known[pod.metadata.uid] = grant
        if WHOLE_POD in grant and WHOLE_POD not in known and pod.status.phase not in TERMINAL_PHASES:
            # Container labels do not show which limits are pod-level. Without the file, a restarted agent
            # grants them again.
            with suppress(OSError):
                self.save(pod, grant)
        return grant

    def save(self, pod: core_v1.Pod, grant: GrantedResources) -> None:
        """Store the CPU and memory that the node has allocated to a pod, in memory and on disk.

        Raises:
            OSError: The file cannot be written.
        """
        self._file(pod).save(grant)
        self._known[pod.metadata.uid] = grant

    def forget(self, uid: str) -> None:
        """Remove the in-memory record of the resources that were allocated to a deleted pod."""
        self._known.pop(uid, None)

    def free_resources(
        self, uid: str, pods: Iterable[core_v1.Pod], allocatable: Mapping[str, str]
    ) -> FreeResources:
        """Return the resources that are available for resizing a pod.

        The resources of other pods count as used. The pending resizes of other pods also count as used if
        they fit on the node and have precedence over this pod's resize.

        Args:
            uid: The UID of the pod to resize.
            pods: All pods on the node.
            allocatable: The node's allocatable resources, as Kubernetes quantities.
        """
        capacity = {
            "cpu": quantity.milli(allocatable.get("cpu", "0")),
            "memory": quantity.value(allocatable.get("memory", "0")),
        }
        live = {pod.metadata.uid: pod for pod in pods if pod.status.phase not in TERMINAL_PHASES}
        granted = {
            pod_uid: requests_of(with_granted_resources(pod, self._known.get(pod_uid, {})))
            for pod_uid, pod in live.items()
        }
        total = {name: sum(amounts[name] for amounts in granted.values()) for name in capacity}
        for pod_uid in self._resizes_ahead_of(uid, live):
            increase = {
                name: max(amount - granted[pod_uid][name], 0)
                for name, amount in requests_of(live[pod_uid]).items()
            }
            if all(total[name] + amount <= capacity[name] for name, amount in increase.items() if amount):
                total = {name: total[name] + increase[name] for name in total}
        own = granted.get(uid, {})
        return FreeResources(capacity, {name: amount - own.get(name, 0) for name, amount in total.items()})

    def _resizes_ahead_of(self, uid: str, pods: Mapping[str, core_v1.Pod]) -> list[str]:
        """Return the UIDs of the pods whose deferred resizes have precedence over this pod's.

        Resizes are ordered by pod priority, then with Guaranteed pods first, then by waiting time.
        """
        self._waiting = [
            pod_uid
            for pod_uid in dict.fromkeys((*self._waiting, uid))
            if pod_uid in pods
            and not pods[pod_uid].metadata.deletion_timestamp
            and requested_resources(pods[pod_uid]) != self._known.get(pod_uid)
        ]
        queue = sorted(
            self._waiting,
            key=lambda one: (-(pods[one].spec.priority or 0), qos_class(pods[one]) != "Guaranteed"),
        )
        return queue[: queue.index(uid)] if uid in queue else []

    def _file(self, pod: core_v1.Pod) -> StateFile[GrantedResources]:
        # The file is written on the event loop, which must not wait for the disk. If a power cut loses it,
        # the node grants the resize again.
        return StateFile(PodFolder.of(self._pods_dir, pod).grant, GrantedResources, is_synced=False)
