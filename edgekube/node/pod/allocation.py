"""
Resources granted to containers, which may be less than their pod requests now (KEP-1287).

Granted is what a container was made with (its label says), until a resize was granted: then a small
file in the pod's folder says, for the next agent and the next boot.
"""

from collections.abc import Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from decimal import Decimal
from pathlib import Path

import msgspec

from edgekube.api import quantity
from edgekube.api.helpers.pod_phases import TERMINAL_PHASES
from edgekube.api.helpers.pod_resources import of_pod
from edgekube.api.types import core_v1
from edgekube.lib.filesystem.files import write_unsynced
from edgekube.node.common import container_labels
from edgekube.node.common.pod_folder import PodFolder
from edgekube.node.common.pod_spec import qos_class
from edgekube.runtime.base import ContainerInfo

GrantedResources = dict[str, core_v1.ResourceRequirements]
"""Resources by container name."""
WHOLE_POD = ""
"""Among names and ids of containers: the pod itself, if it has resources of its own (KEP-2837)."""
NOTHING = core_v1.ResourceRequirements()


@dataclass(frozen=True, slots=True)
class FreeResources:
    """Allocatable resources, and what other pods use: CPU in millicores, memory in bytes."""

    capacity: Mapping[str, int]
    used: Mapping[str, int]


def requested_resources(pod: core_v1.Pod) -> GrantedResources:
    """Return what the containers ask for, and the pod itself."""
    found = {one.name: one.resources or NOTHING for one in (*pod.spec.containers, *pod.spec.init_containers)}
    return found if pod.spec.resources is None else found | {WHOLE_POD: pod.spec.resources}


def effective_resources(
    own: core_v1.ResourceRequirements | None, shared: core_v1.ResourceRequirements | None
) -> core_v1.ResourceRequirements:
    """Return a container's resources with the pod's limits where it has none: programs size themselves by their cgroup."""
    own = own or NOTHING
    return own if shared is None else msgspec.structs.replace(own, limits=shared.limits | own.limits)


def with_granted_resources(
    pod: core_v1.Pod, grant: Mapping[str, core_v1.ResourceRequirements]
) -> core_v1.Pod:
    """Return the pod as it would be had it asked for what it was granted."""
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
    """Return what a whole pod asks for: cpu in thousandths, memory in bytes."""
    found = of_pod(msgspec.to_builtins(pod.spec), "requests")
    return {"cpu": int(found.get("cpu", Decimal(0)) * 1000), "memory": int(found.get("memory", Decimal(0)))}


def label_of(resources: core_v1.ResourceRequirements | None) -> dict[str, str]:
    """Return the label that tells what a container was made with."""
    return {container_labels.RESOURCES: msgspec.json.encode(resources or NOTHING).decode()}


def made_with(info: ContainerInfo) -> core_v1.ResourceRequirements | None:
    """Return what a container was made with; None when its label does not tell."""
    text = info.labels.get(container_labels.RESOURCES)
    return msgspec.json.decode(text, type=core_v1.ResourceRequirements) if text else None


class Allocations:
    """The grants of this node's pods, by uid."""

    def __init__(self, pods_dir: Path) -> None:
        self._pods_dir = pods_dir
        self._known: dict[str, GrantedResources] = {}
        self._waiting: list[str] = []
        """Uids of pods that asked for room, the first to ask first."""

    def load(self, pod: core_v1.Pod, infos: Iterable[ContainerInfo]) -> GrantedResources:
        """Return what the pod was granted; what it asks for when nothing else is known."""
        newest = sorted(infos, key=lambda info: container_labels.attempt_of(info.labels))
        known = {
            info.labels.get(container_labels.CONTAINER_NAME, ""): made_with(info) for info in newest
        } | self._kept(pod)
        grant = {name: known.get(name) or own for name, own in requested_resources(pod).items()}
        self._known[pod.metadata.uid] = grant
        if WHOLE_POD in grant and WHOLE_POD not in known and pod.status.phase not in TERMINAL_PHASES:
            # Labels do not tell which limits are the pod's. Without the file the next agent grants them anew.
            with suppress(OSError):
                self.keep(pod, grant)
        return grant

    def keep(self, pod: core_v1.Pod, grant: GrantedResources) -> None:
        """Remember a grant, on disk too; raises OSError."""
        write_unsynced(self._path(pod), msgspec.json.encode(grant))
        self._known[pod.metadata.uid] = grant

    def forget(self, uid: str) -> None:
        """Forget a pod that is gone."""
        self._known.pop(uid, None)

    def room(self, uid: str, pods: Iterable[core_v1.Pod], allocatable: Mapping[str, str]) -> FreeResources:
        """Return what there is for pod `uid` beside the node's other pods, and the resizes that go before its own."""
        capacity = {
            "cpu": quantity.milli(allocatable.get("cpu", "0")),
            "memory": quantity.value(allocatable.get("memory", "0")),
        }
        live = {pod.metadata.uid: pod for pod in pods if pod.status.phase not in TERMINAL_PHASES}
        had = {
            one: requests_of(with_granted_resources(pod, self._known.get(one, {})))
            for one, pod in live.items()
        }
        total = {name: sum(amounts[name] for amounts in had.values()) for name in capacity}
        for one in self._before(uid, live):
            more = {name: max(amount - had[one][name], 0) for name, amount in requests_of(live[one]).items()}
            if all(total[name] + amount <= capacity[name] for name, amount in more.items() if amount):
                total = {name: total[name] + more[name] for name in total}
        own = had.get(uid, {})
        return FreeResources(capacity, {name: amount - own.get(name, 0) for name, amount in total.items()})

    def _before(self, uid: str, pods: Mapping[str, core_v1.Pod]) -> list[str]:
        """Return the pods whose deferred resizes go first: by priority, then Guaranteed ones, then who waits longest."""
        self._waiting = [
            one
            for one in dict.fromkeys((*self._waiting, uid))
            if one in pods
            and not pods[one].metadata.deletion_timestamp
            and requested_resources(pods[one]) != self._known.get(one)
        ]
        queue = sorted(
            self._waiting,
            key=lambda one: (-(pods[one].spec.priority or 0), qos_class(pods[one]) != "Guaranteed"),
        )
        return queue[: queue.index(uid)] if uid in queue else []

    def _kept(self, pod: core_v1.Pod) -> GrantedResources:
        try:
            return msgspec.json.decode(self._path(pod).read_bytes(), type=GrantedResources)
        except (OSError, msgspec.DecodeError):
            return {}

    def _path(self, pod: core_v1.Pod) -> Path:
        return PodFolder.of(self._pods_dir, pod).grant
