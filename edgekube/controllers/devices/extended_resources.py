"""Limits that stand for devices of a DeviceClass, such as `edgekube.io/camera: 1` (KEP-5004). Pure."""

from collections.abc import Iterable, Iterator, Mapping

from edgekube.api import quantity
from edgekube.api.edge.devices import CLASS_RESOURCE_PREFIX, SHARED_KINDS, class_name
from edgekube.api.edge.resource_claims import KIND_OF_RESOURCE
from edgekube.api.types import core_v1, meta_v1, resource_v1


def extended_names(spec: core_v1.PodSpec) -> set[str]:
    """Return the extended resources that a pod asks for."""
    containers = (*spec.init_containers, *spec.containers)
    return {name for each in containers if each.resources for name in each.resources.requests if "/" in name}


def classes_by_resource(classes: Iterable[resource_v1.DeviceClass]) -> dict[str, str]:
    """Return the names of classes by the resources that stand for them; of two the newer one counts."""
    return {
        resource: each.metadata.name
        for each in sorted(classes, key=lambda each: each.metadata.creation_timestamp)
        for resource in (each.spec.extended_resource_name, CLASS_RESOURCE_PREFIX + each.metadata.name)
        if resource not in KIND_OF_RESOURCE
    }


def request_mappings(
    spec: core_v1.PodSpec, classes: Mapping[str, str]
) -> Iterator[core_v1.ContainerExtendedResourceRequest]:
    """Yield which request of the pod's claim each limit of each container became."""
    for number, container in enumerate((*spec.init_containers, *spec.containers)):
        asked = sorted(name for name in (*KIND_OF_RESOURCE, *classes) if _limit(container, name))
        for at, name in enumerate(asked):
            request = KIND_OF_RESOURCE.get(name, f"container-{number}-request-{at}")
            yield core_v1.ContainerExtendedResourceRequest(
                container_name=container.name, resource_name=name, request_name=request
            )


def extended_template(
    spec: core_v1.PodSpec, classes: Mapping[str, str]
) -> resource_v1.ResourceClaimTemplateSpec:
    """Return the claim that a pod's limits stand for: a request for each kind of the boards' devices, and for each other limit."""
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
    for one in request_mappings(spec, classes):
        if one.resource_name in classes:
            count = _limit(containers[one.container_name], one.resource_name)
            exactly = resource_v1.ExactDeviceRequest(
                device_class_name=classes[one.resource_name], count=count
            )
            requests.append(resource_v1.DeviceRequest(name=one.request_name, exactly=exactly))
    return resource_v1.ResourceClaimTemplateSpec(
        metadata=meta_v1.ObjectMeta(annotations={"resource.kubernetes.io/extended-resource-claim": "true"}),
        spec=resource_v1.ResourceClaimSpec(devices=resource_v1.DeviceClaim(requests=tuple(requests))),
    )


def _limit(container: core_v1.Container, resource: str) -> int:
    return quantity.value(container.resources.requests.get(resource, "0")) if container.resources else 0
