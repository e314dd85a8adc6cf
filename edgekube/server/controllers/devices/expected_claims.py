"""Predicts the ResourceClaims of a pod that does not exist yet, for checks with the scheduler's filters."""

from collections.abc import Iterable

from msgspec.structs import replace

from edgekube.api.edge.resource_claims import EXTENDED, KIND_OF_RESOURCE, generated_claim, pod_resource_claims
from edgekube.api.resource import Key
from edgekube.api.types import core_v1, meta_v1, resource_v1
from edgekube.client.control.object_cache import Lister
from edgekube.server.controllers.devices.pod_claims import (
    driver_classes,
    extended_names,
    extended_template,
    request_mappings,
)
from edgekube.server.scheduler.placement import Placement


def with_device_claims(
    pod: core_v1.Pod, placement: Placement, *, templates: Lister[resource_v1.ResourceClaimTemplate]
) -> tuple[core_v1.Pod, dict[Key, resource_v1.ResourceClaim]]:
    """Return a pod as it would reach the scheduler, and the ResourceClaims that would be generated."""
    specs = {
        entry.name: template.spec.spec
        for entry in pod.spec.resource_claims
        if (template := templates.get(Key(pod.metadata.namespace, entry.resource_claim_template_name)))
    }
    snapshot = placement.snapshot
    classes = driver_classes(
        pod, snapshot.devices.classes.values(), nodes=[each.node for each in snapshot.nodes]
    )
    if classes or extended_names(pod.spec) & KIND_OF_RESOURCE.keys():
        specs[EXTENDED] = extended_template(pod.spec, classes).spec
        status = core_v1.PodExtendedResourceClaimStatus(
            resource_claim_name=generated_claim(pod, EXTENDED).name,
            request_mappings=tuple(request_mappings(pod.spec, classes)),
        )
        pod = replace(pod, status=replace(pod.status, extended_resource_claim_status=status))
    claims = {}
    for entry_name, spec in specs.items():
        key = generated_claim(pod, entry_name)
        meta = meta_v1.ObjectMeta(name=key.name, namespace=key.namespace)
        claims[key] = resource_v1.ResourceClaim(metadata=meta, spec=spec or resource_v1.ResourceClaimSpec())
    return pod, claims


def with_released_devices(
    pods: Iterable[core_v1.Pod], placement: Placement, *, templates: Lister[resource_v1.ResourceClaimTemplate]
) -> tuple[list[core_v1.Pod], Placement]:
    """Return the pods and the scheduler's view as if the pods still had to get all their devices."""
    prepared = []
    for original in pods:
        pod, claims = with_device_claims(original, placement, templates=templates)
        for key in pod_resource_claims(pod).values():
            if existing := placement.snapshot.devices.claims.get(key):
                claims.setdefault(key, replace(existing, status=resource_v1.ResourceClaimStatus()))
        prepared.append(pod)
        placement = placement.with_claims(claims)
    return prepared, placement
