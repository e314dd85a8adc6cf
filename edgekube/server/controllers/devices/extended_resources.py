"""Converts extended resource limits, such as `edgekube.io/camera: 1`, to device requests (KEP-5004).

The functions in this module do no I/O.
"""

from collections.abc import Iterable, Iterator, Mapping

from edgekube.api import quantity
from edgekube.api.edge.devices import CLASS_RESOURCE_PREFIX, SHARED_KINDS, class_name
from edgekube.api.edge.resource_claims import KIND_OF_RESOURCE
from edgekube.api.types import core_v1, meta_v1, resource_v1


def extended_names(spec: core_v1.PodSpec) -> set[str]:
    """Return the names of the extended resources that a pod requests."""
    containers = (*spec.init_containers, *spec.containers)
    return {name for each in containers if each.resources for name in each.resources.requests if "/" in name}


def classes_by_resource(classes: Iterable[resource_v1.DeviceClass]) -> dict[str, str]:
    """Map extended resource names to DeviceClass names.

    If two DeviceClasses declare the same extended resource, the newer DeviceClass is used.
    """
    return {
        resource: each.metadata.name
        for each in sorted(classes, key=lambda each: each.metadata.creation_timestamp)
        for resource in (each.spec.extended_resource_name, CLASS_RESOURCE_PREFIX + each.metadata.name)
        if resource not in KIND_OF_RESOURCE
    }


def request_mappings(
    spec: core_v1.PodSpec, classes: Mapping[str, str]
) -> Iterator[core_v1.ContainerExtendedResourceRequest]:
    """Yield one entry for each extended resource that a container of the pod requests.

    The entry names the container, the resource and the matching request in the pod's ResourceClaim.
    """
    for number, container in enumerate((*spec.init_containers, *spec.containers)):
        requested = sorted(name for name in (*KIND_OF_RESOURCE, *classes) if _limit(container, name))
        for index, name in enumerate(requested):
            request = KIND_OF_RESOURCE.get(name, f"container-{number}-request-{index}")
            yield core_v1.ContainerExtendedResourceRequest(
                container_name=container.name, resource_name=name, request_name=request
            )


def extended_template(
    spec: core_v1.PodSpec, classes: Mapping[str, str]
) -> resource_v1.ResourceClaimTemplateSpec:
    """Return the ResourceClaim template that is equivalent to a pod's extended resource limits.

    For devices that edgekube detects itself, such as cameras, the template has one request for each kind of
    device. Every other extended resource limit gets its own request.
    """
    requests = []
    for resource, kind in KIND_OF_RESOURCE.items():
        running = peak = 0
        for container in spec.init_containers:
            peak = max(peak, running + _limit(container, resource))
            running += _limit(container, resource) if container.restart_policy == "Always" else 0
        if count := max(peak, running + sum(_limit(each, resource) for each in spec.containers)):
            exactly = resource_v1.ExactDeviceRequest(
                device_class_name=class_name(kind), count=1 if kind in SHARED_KINDS else count
            )
            requests.append(resource_v1.DeviceRequest(name=kind, exactly=exactly))
    containers = {each.name: each for each in (*spec.init_containers, *spec.containers)}
    for mapping in request_mappings(spec, classes):
        if mapping.resource_name in classes:
            count = _limit(containers[mapping.container_name], mapping.resource_name)
            exactly = resource_v1.ExactDeviceRequest(
                device_class_name=classes[mapping.resource_name], count=count
            )
            requests.append(resource_v1.DeviceRequest(name=mapping.request_name, exactly=exactly))
    return resource_v1.ResourceClaimTemplateSpec(
        metadata=meta_v1.ObjectMeta(annotations={"resource.kubernetes.io/extended-resource-claim": "true"}),
        spec=resource_v1.ResourceClaimSpec(devices=resource_v1.DeviceClaim(requests=tuple(requests))),
    )


def _limit(container: core_v1.Container, resource: str) -> int:
    return quantity.value(container.resources.requests.get(resource, "0")) if container.resources else 0
