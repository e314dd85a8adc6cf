"""ResourceClaims of pods: their names, and what a node is told of one. Pure."""

import msgspec

from edgekube.api.edge.devices import KINDS, resource_name
from edgekube.api.resource import Key
from edgekube.api.types import core_v1, meta_v1

RESOURCE_CLAIMS_PATH = "resource.k8s.io/v1/resourceclaims"
FINALIZER = "resource.kubernetes.io/delete-protection"
EXTENDED = "extended.resources"
"""Stands among a pod's claims for the one made of its limits (`edgekube.io/camera: 1`); no entry can have this name."""
KIND_OF_RESOURCE = {resource_name(kind): kind for kind in KINDS}


class ClaimedDevices(msgspec.Struct, frozen=True, kw_only=True):
    """A ResourceClaim as a node gets it, which thus does without that group's types."""

    metadata: meta_v1.ObjectMeta
    devices: tuple[tuple[str, str], ...] = ()
    """Names of request and device; `driver/pool/device` unless it is a board's own."""
    node: str = ""
    """Of the boards' own devices."""
    admin_access: tuple[str, ...] = ()
    """Devices that others may have at the same time."""
    reserved_for: tuple[str, ...] = ()
    """UIDs of pods."""

    def of_request(self, wanted: str) -> list[str]:
        """Return the devices of a request, whichever of its alternatives was taken; all without a name."""
        return [name for request, name in self.devices if wanted in {"", request.partition("/")[0]}]


def pod_resource_claims(pod: core_v1.Pod) -> dict[str, Key]:
    """Return a pod's claims by its own names for them; the names of generated ones follow from the pod's."""
    names = {entry.name: entry.resource_claim_name for entry in pod.spec.resource_claims}
    for container in (*pod.spec.init_containers, *pod.spec.containers):
        if container.resources and not KIND_OF_RESOURCE.keys().isdisjoint(container.resources.limits):
            names[EXTENDED] = ""
    if pod.status.extended_resource_claim_status is not None:
        names[EXTENDED] = ""
    return {
        entry: Key(pod.metadata.namespace, name) if name else generated_claim(pod, entry)
        for entry, name in names.items()
    }


def generated_claim(pod: core_v1.Pod, entry: str) -> Key:
    """Return the key of a claim that is made for a pod; never what its status says, which its node may write."""
    meta = pod.metadata
    return Key(meta.namespace, f"{meta.name[:128].rstrip('.')}-{entry}-{meta.uid[-8:]}")


def driver_resources(pod: core_v1.Pod) -> list[core_v1.ContainerExtendedResourceRequest]:
    """Return those of a pod's limits that DRA drivers fulfil, and that no node counts."""
    status = pod.status.extended_resource_claim_status
    return (
        [one for one in status.request_mappings if one.resource_name not in KIND_OF_RESOURCE]
        if status
        else []
    )


def are_claims_generated(pod: core_v1.Pod) -> bool:
    """Tell whether the pod's status names every claim that has to be made for it."""
    claims = pod_resource_claims(pod)
    if not claims:
        return True
    made = {each.name for each in pod.status.resource_claim_statuses}
    return (EXTENDED not in claims or pod.status.extended_resource_claim_status is not None) and all(
        entry.resource_claim_name or entry.name in made for entry in pod.spec.resource_claims
    )
