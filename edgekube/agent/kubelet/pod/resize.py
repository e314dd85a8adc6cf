"""Decides on in-place pod resizes (KEP-1287), and builds their conditions and events.

The functions in this module do no I/O.
"""

from dataclasses import dataclass

import msgspec

from edgekube.agent.kubelet.common.container_labels import IMAGE
from edgekube.agent.kubelet.pod.allocation import (
    NO_RESOURCES,
    WHOLE_POD,
    GrantedResources,
    effective_resources,
    requested_resources,
    requests_of,
    resources_at_creation,
    with_granted_resources,
)
from edgekube.agent.kubelet.pod.container_view import ContainerRole, ContainerView, PodSnapshot
from edgekube.agent.kubelet.pod.state import EventOnce
from edgekube.api.helpers.mirror_pods import is_mirror_pod
from edgekube.api.types import core_v1

PENDING = "PodResizePending"
IN_PROGRESS = "PodResizeInProgress"
RETRY_SECONDS = 10.0
"""The time to wait before checking again whether a deferred resize fits on the node."""
RESIZABLE = ("cpu", "memory")


@dataclass(frozen=True, slots=True)
class PendingResize:
    """An in-place pod resize that the node has not accepted.

    The reason is Infeasible if the resize can never fit on this node, and Deferred if it may fit later.
    """

    reason: str
    message: str


def is_resize_requested(snapshot: PodSnapshot) -> bool:
    """Return whether the resources in a pod's spec differ from those that the node has allocated to it."""
    return (
        snapshot.observed.free_resources is not None
        and requested_resources(snapshot.pod) != snapshot.worker_state.granted
    )


def pending_resize(snapshot: PodSnapshot) -> PendingResize | None:
    """Return why the node cannot accept a pod's in-place resize.

    Return None if the resize fits on the node, or if no resize is requested.
    """
    free = snapshot.observed.free_resources
    if not is_resize_requested(snapshot) or free is None:
        return None
    if is_mirror_pod(snapshot.pod):
        return PendingResize("Infeasible", "In-place resize of static-pods is not supported")
    desired = requests_of(snapshot.pod)
    current = requests_of(with_granted_resources(snapshot.pod, snapshot.worker_state.granted))
    for name in reversed(RESIZABLE):
        if desired[name] > free.capacity[name]:
            text = f"{name}, requested: {desired[name]}, capacity: {free.capacity[name]}"
            return PendingResize("Infeasible", f"Node didn't have enough capacity: {text}")
    for name in RESIZABLE:
        if desired[name] > current[name] and desired[name] + free.used[name] > free.capacity[name]:
            text = (
                f"{name}, requested: {desired[name]}, "
                f"used: {free.used[name]}, capacity: {free.capacity[name]}"
            )
            return PendingResize("Deferred", f"Node didn't have enough resource: {text}")
    return None


def actual_resources(view: ContainerView, snapshot: PodSnapshot) -> core_v1.ResourceRequirements:
    """Return the CPU and memory settings that currently apply to an existing container."""
    assert view.current is not None
    applied = snapshot.worker_state.applied.get(view.current.id) or resources_at_creation(view.current)
    return applied or granted_resources(view.name, snapshot.worker_state.granted)


def granted_resources(name: str, grant: GrantedResources) -> core_v1.ResourceRequirements:
    """Return the resources that a container's cgroup should have.

    `grant` contains the resources that the node has allocated to the pod, by container name.
    """
    return effective_resources(grant.get(name), grant.get(WHOLE_POD))


def is_outdated(view: ContainerView, snapshot: PodSnapshot) -> bool:
    """Return whether the container's image or resources have changed since its most recent run.

    Such a container restarts without a back-off delay.
    """
    assert view.current is not None
    image = view.current.labels.get(IMAGE, view.container.image)
    return image != view.container.image or actual_resources(view, snapshot) != granted_resources(
        view.name, snapshot.worker_state.granted
    )


def containers_to_resize(snapshot: PodSnapshot) -> list[ContainerView]:
    """Return the running containers whose cgroups do not yet reflect an accepted resize."""
    return [
        view
        for view in snapshot.of(ContainerRole.INIT, ContainerRole.SIDECAR, ContainerRole.MAIN)
        if view.running
        and actual_resources(view, snapshot) != granted_resources(view.name, snapshot.worker_state.granted)
    ]


def is_pod_to_resize(snapshot: PodSnapshot) -> bool:
    """Return whether the pod's cgroup does not yet reflect an accepted pod-level resize."""
    granted = snapshot.worker_state.granted.get(WHOLE_POD)
    return snapshot.worker_state.applied.get(WHOLE_POD, granted) != granted


def needs_restart(view: ContainerView, snapshot: PodSnapshot) -> bool:
    """Return whether a changed resource has the resize policy RestartContainer."""
    current = actual_resources(view, snapshot)
    desired = granted_resources(view.name, snapshot.worker_state.granted)
    changed = {
        name
        for name in RESIZABLE
        if current.limits.get(name) != desired.limits.get(name)
        or current.requests.get(name) != desired.requests.get(name)
    }
    return any(
        policy.resource_name in changed and policy.restart_policy == "RestartContainer"
        for policy in view.container.resize_policy
    )


def conditions(snapshot: PodSnapshot) -> dict[str, tuple[bool, str, str]]:
    """Return the pod's resize conditions as a mapping from type to (status, reason, message)."""
    found: dict[str, tuple[bool, str, str]] = {}
    if (pending := pending_resize(snapshot)) is not None:
        found[PENDING] = (True, pending.reason, pending.message)
    if containers_to_resize(snapshot) or is_pod_to_resize(snapshot):
        error = snapshot.worker_state.resize
        found[IN_PROGRESS] = (True, error.reason, error.message) if error is not None else (True, "", "")
    return found


def pending_event(pod: core_v1.Pod, pending: PendingResize) -> EventOnce:
    """Return the event that reports a deferred or infeasible resize."""
    text = f"Pod resize {pending.reason}: {resize_message(pod, error=pending.message)}"
    once = f"{pending.reason} {pod.metadata.generation}"
    return EventOnce("Warning", f"Resize{pending.reason}", text, "", once)


def resize_message(pod: core_v1.Pod, *, error: str = "") -> str:
    """Return a pod's requested resources as JSON, for the message of a resize event."""
    init, main = (
        [
            {"name": container.name, "resources": container.resources or NO_RESOURCES}
            for container in containers
        ]
        for containers in (pod.spec.init_containers, pod.spec.containers)
    )
    details = {
        "initContainers": init,
        "containers": main,
        "resources": pod.spec.resources,
        "generation": pod.metadata.generation,
        "error": error,
    }
    return msgspec.json.encode({name: value for name, value in details.items() if value}).decode()
