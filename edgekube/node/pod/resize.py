"""In-place pod resize (KEP-1287): pending resizes, and their conditions and events. Pure."""

from dataclasses import dataclass

import msgspec

from edgekube.api.helpers.mirror_pods import is_mirror_pod
from edgekube.api.types import core_v1
from edgekube.node.common.container_labels import IMAGE
from edgekube.node.pod.allocation import (
    NOTHING,
    WHOLE_POD,
    GrantedResources,
    effective_resources,
    made_with,
    requested_resources,
    requests_of,
    with_granted_resources,
)
from edgekube.node.pod.container_view import ContainerRole, ContainerView, PodSnapshot
from edgekube.node.pod.state import EventOnce

PENDING = "PodResizePending"
IN_PROGRESS = "PodResizeInProgress"
RETRY = 10.0
"""Seconds after which the node is asked again for room."""
RESIZABLE = ("cpu", "memory")


@dataclass(frozen=True, slots=True)
class PendingResize:
    """A resize that is not granted: Infeasible (never here) or Deferred (not now)."""

    reason: str
    message: str


def is_resize_requested(seen: PodSnapshot) -> bool:
    """Tell whether the pod asks for something else than it was granted."""
    return seen.observed.room is not None and requested_resources(seen.pod) != seen.memory.granted


def pending_resize(seen: PodSnapshot) -> PendingResize | None:
    """Return why a requested resize is not granted; None when it may be (or none is requested)."""
    room = seen.observed.room
    if not is_resize_requested(seen) or room is None:
        return None
    if is_mirror_pod(seen.pod):
        return PendingResize("Infeasible", "In-place resize of static-pods is not supported")
    desired = requests_of(seen.pod)
    had = requests_of(with_granted_resources(seen.pod, seen.memory.granted))
    for name in reversed(RESIZABLE):
        if desired[name] > room.capacity[name]:
            text = f"{name}, requested: {desired[name]}, capacity: {room.capacity[name]}"
            return PendingResize("Infeasible", f"Node didn't have enough capacity: {text}")
    for name in RESIZABLE:
        if desired[name] > had[name] and desired[name] + room.used[name] > room.capacity[name]:
            text = f"{name}, requested: {desired[name]}, used: {room.used[name]}, capacity: {room.capacity[name]}"
            return PendingResize("Deferred", f"Node didn't have enough resource: {text}")
    return None


def actual_resources(row: ContainerView, seen: PodSnapshot) -> core_v1.ResourceRequirements:
    """Return what a container that was made has by now."""
    assert row.current is not None
    known = seen.memory.applied.get(row.current.id) or made_with(row.current)
    return known or granted_resources(row.name, seen.memory.granted)


def granted_resources(name: str, grant: GrantedResources) -> core_v1.ResourceRequirements:
    """Return what a container's cgroup is to have."""
    return effective_resources(grant.get(name), grant.get(WHOLE_POD))


def is_outdated(row: ContainerView, seen: PodSnapshot) -> bool:
    """Tell whether the newest attempt had another image or other resources than the next: no back-off holds that up."""
    assert row.current is not None
    image = row.current.labels.get(IMAGE, row.container.image)
    return image != row.container.image or actual_resources(row, seen) != granted_resources(
        row.name, seen.memory.granted
    )


def containers_to_resize(seen: PodSnapshot) -> list[ContainerView]:
    """Return the running containers that have something else than they were granted."""
    return [
        row
        for row in seen.of(ContainerRole.INIT, ContainerRole.SIDECAR, ContainerRole.MAIN)
        if row.running and actual_resources(row, seen) != granted_resources(row.name, seen.memory.granted)
    ]


def is_pod_to_resize(seen: PodSnapshot) -> bool:
    """Tell whether the pod's own cgroup has something else than it was granted."""
    granted = seen.memory.granted.get(WHOLE_POD)
    return seen.memory.applied.get(WHOLE_POD, granted) != granted


def needs_restart(row: ContainerView, seen: PodSnapshot) -> bool:
    """Tell whether one of the resources that change says RestartContainer."""
    now = actual_resources(row, seen)
    desired = granted_resources(row.name, seen.memory.granted)
    changed = {
        name
        for name in RESIZABLE
        if now.limits.get(name) != desired.limits.get(name)
        or now.requests.get(name) != desired.requests.get(name)
    }
    return any(
        policy.resource_name in changed and policy.restart_policy == "RestartContainer"
        for policy in row.container.resize_policy
    )


def conditions(seen: PodSnapshot) -> dict[str, tuple[bool, str, str]]:
    """Return the conditions a resize adds: kind → (true, reason, message)."""
    found: dict[str, tuple[bool, str, str]] = {}
    if (waiting := pending_resize(seen)) is not None:
        found[PENDING] = (True, waiting.reason, waiting.message)
    if containers_to_resize(seen) or is_pod_to_resize(seen):
        error = seen.memory.resize
        found[IN_PROGRESS] = (True, error.reason, error.message) if error is not None else (True, "", "")
    return found


def pending_event(pod: core_v1.Pod, waiting: PendingResize) -> EventOnce:
    """Return the event that tells of a resize that is not granted."""
    text = f"Pod resize {waiting.reason}: {resize_message(pod, error=waiting.message)}"
    once = f"{waiting.reason} {pod.metadata.generation}"
    return EventOnce("Warning", f"Resize{waiting.reason}", text, "", once)


def resize_message(pod: core_v1.Pod, *, error: str = "") -> str:
    """Return what events tell of a resize, as JSON."""
    init, main = (
        [{"name": one.name, "resources": one.resources or NOTHING} for one in containers]
        for containers in (pod.spec.init_containers, pod.spec.containers)
    )
    told = {
        "initContainers": init,
        "containers": main,
        "resources": pod.spec.resources,
        "generation": pod.metadata.generation,
        "error": error,
    }
    return msgspec.json.encode({name: value for name, value in told.items() if value}).decode()
