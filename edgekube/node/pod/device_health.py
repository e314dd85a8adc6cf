"""The health of the devices that containers have: their allocatedResourcesStatus (KEP-4680)."""

from collections.abc import Iterator

from edgekube.api.devices import DRIVER
from edgekube.api.types import core_v1
from edgekube.control.resource_claims import KIND_OF_RESOURCE, pod_resource_claims
from edgekube.node.kubelet_context import KubeletContext


def device_health(context: KubeletContext, pod: core_v1.Pod) -> dict[str, tuple[core_v1.ResourceStatus, ...]]:
    """Return it by the containers' names."""
    return {
        each.name: (
            *context.devices.statuses(pod, each),
            *_of_claims(context, pod, used=each.resources.claims),
        )
        for each in (*pod.spec.init_containers, *pod.spec.containers)
        if each.resources
    }


def _of_claims(
    context: KubeletContext, pod: core_v1.Pod, *, used: tuple[core_v1.ResourceClaim, ...]
) -> Iterator[core_v1.ResourceStatus]:
    for entry in used:
        key = pod_resource_claims(pod).get(entry.name)
        claim = context.cache.resource_claims.get(key) if key else None
        if claim is not None and pod.metadata.uid in claim.reserved_for:
            yield core_v1.ResourceStatus(
                name=f"claim:{entry.name}/{entry.request}".removesuffix("/"),
                resources=tuple(
                    _health(context, name) for name in dict.fromkeys(claim.of_request(entry.request))
                ),
            )


def _health(context: KubeletContext, device: str) -> core_v1.ResourceHealth:
    if "/" in device:
        return context.plugins.dra.health_of(device)
    # A shared device is offered as its shares.
    health = context.devices.health_of({device, f"{device}/0"}, KIND_OF_RESOURCE)
    return core_v1.ResourceHealth(resource_id=f"{DRIVER}/{context.config.node_name}/{device}", health=health)
