"""Determine the requests of a pod during an in-place resize (KEP-1287).

The scheduler counts the largest of the desired, allocated and actual resources.
"""

from collections.abc import Mapping

import msgspec

from edgekube.api import quantity
from edgekube.api.types import core_v1


def effective_spec(pod: core_v1.Pod) -> core_v1.PodSpec:
    """Return the pod's spec with the requests that the scheduler must count.

    The desired requests of an infeasible resize are ignored.
    """
    statuses = (*pod.status.container_statuses, *pod.status.init_container_statuses)
    current = {s.name: (s.allocated_resources, s.resources) for s in statuses if s.resources is not None}
    # Most pods were never modified after creation, so they cannot have been resized.
    if not current or (pod.metadata.generation or 1) <= 1:
        return pod.spec
    infeasible = any(c.type == "PodResizePending" and c.reason == "Infeasible" for c in pod.status.conditions)

    def counted(container: core_v1.Container) -> core_v1.Container:
        if container.name not in current:
            return container
        allocated, actual = current[container.name]
        found = _largest(allocated, actual.requests if actual is not None else {})
        resources = container.resources or core_v1.ResourceRequirements()
        if not infeasible:
            found = _largest(found, resources.requests)
        return msgspec.structs.replace(
            container, resources=msgspec.structs.replace(resources, requests={**resources.requests, **found})
        )

    pod_resources = pod.spec.resources
    if pod_resources is not None and pod.status.resources is not None:
        requests = _largest(pod.status.resources.requests, {} if infeasible else pod_resources.requests)
        pod_resources = msgspec.structs.replace(pod_resources, requests=requests)
    return msgspec.structs.replace(
        pod.spec,
        resources=pod_resources,
        containers=tuple(counted(container) for container in pod.spec.containers),
        init_containers=tuple(counted(container) for container in pod.spec.init_containers),
    )


def resources_changed(old: core_v1.Pod, new: core_v1.Pod) -> bool:
    """Return True if a resize changed the pod's allocated or actual resources.

    Other pods may fit on the node after such a change.
    """
    if (new.metadata.generation or 1) <= 1:
        return False
    return (
        _container_resources(old) != _container_resources(new) or old.status.resources != new.status.resources
    )


def _container_resources(
    pod: core_v1.Pod,
) -> dict[str, tuple[dict[str, str], core_v1.ResourceRequirements | None]]:
    statuses = (*pod.status.container_statuses, *pod.status.init_container_statuses)
    return {status.name: (status.allocated_resources, status.resources) for status in statuses}


def _largest(one: Mapping[str, str], other: Mapping[str, str]) -> dict[str, str]:
    found = dict(one)
    for name, amount in other.items():
        if name not in found or quantity.parse(amount) > quantity.parse(found[name]):
            found[name] = amount
    return found
