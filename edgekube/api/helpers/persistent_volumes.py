"""Match PersistentVolumeClaims with PersistentVolumes (component-helpers/storage/volume), for binder and scheduler."""

from collections.abc import Iterable, Mapping

from edgekube.api import quantity
from edgekube.api.helpers.annotations import STORAGE_CLASS_ANNOTATION
from edgekube.api.helpers.node_affinity import matches_node_selector
from edgekube.api.helpers.selectors import matches
from edgekube.api.resource import key_of
from edgekube.api.types import core_v1, storage_v1

SELECTED_NODE = "volume.kubernetes.io/selected-node"
BIND_COMPLETED = "pv.kubernetes.io/bind-completed"
BOUND_BY_CONTROLLER = "pv.kubernetes.io/bound-by-controller"
NO_PROVISIONER = "kubernetes.io/no-provisioner"
WAIT_FOR_FIRST_CONSUMER = "WaitForFirstConsumer"

LOCAL_PATH = "edgekube.io/local-path"
"""Name of the local-path provisioner, and the finalizer of its volumes, whose directory the node has to remove."""

Claim = core_v1.PersistentVolumeClaim
Volume = core_v1.PersistentVolume


def is_made_for(claim: Claim, pod: core_v1.Pod) -> bool:
    """Tell whether an ephemeral volume's claim belongs to this very pod, not to one of the same name before it."""
    return any(ref.controller and ref.uid == pod.metadata.uid for ref in claim.metadata.owner_references)


def storage_class_name(obj: Claim | Volume) -> str:
    """Return the StorageClass a claim or volume names, "" for none."""
    return obj.metadata.annotations.get(STORAGE_CLASS_ANNOTATION) or obj.spec.storage_class_name or ""


def is_fully_bound(claim: Claim) -> bool:
    """Tell whether claim and volume point at each other, and both are marked as bound."""
    return bool(claim.spec.volume_name) and BIND_COMPLETED in claim.metadata.annotations


def waits_for_first_consumer(claim: Claim, classes: Mapping[str, storage_v1.StorageClass]) -> bool:
    """Tell whether the claim's class binds only once a pod that uses it is scheduled (IsDelayBindingMode)."""
    found = classes.get(storage_class_name(claim))
    return found is not None and found.volume_binding_mode == WAIT_FOR_FIRST_CONSUMER


def is_bound_to_claim(volume: Volume, claim: Claim) -> bool:
    """Tell whether the volume's claimRef names this very claim (IsVolumeBoundToClaim)."""
    ref = volume.spec.claim_ref
    return (
        ref is not None
        and (ref.namespace, ref.name) == (claim.metadata.namespace, claim.metadata.name)
        and ref.uid in {"", claim.metadata.uid}
    )


def is_usable_on_node(volume: Volume, node: str, labels: Mapping[str, str]) -> bool:
    """Tell whether the volume's node affinity allows the node (CheckNodeAffinity)."""
    affinity = volume.spec.node_affinity
    return (
        affinity is None
        or affinity.required is None
        or matches_node_selector(affinity.required, node, labels)
    )


def find_matching_volume(
    claim: Claim,
    volumes: Iterable[Volume],
    *,
    node: tuple[str, Mapping[str, str]] | None = None,
    taken: Iterable[str] = (),
) -> Volume | None:
    """
    Return the volume reserved for the claim, or else the smallest free one that satisfies it (FindMatchingVolume).

    `node` is a name and labels: only volumes it can use. `taken` are names not to consider.
    """
    taken = frozenset(taken)
    found = None
    for volume in volumes:
        if volume.metadata.name in taken or volume.metadata.deletion_timestamp or not _offers(volume, claim):
            continue
        if node is not None and not is_usable_on_node(volume, *node):
            continue
        if is_bound_to_claim(volume, claim):
            return volume
        if (
            volume.spec.claim_ref is None
            and _open(volume, claim)
            and (found is None or _order(volume) < _order(found))
        ):
            found = volume
    return found


def is_being_reclaimed(volume: Volume) -> bool:
    """Tell whether a deleted volume only waits for its node to remove the data."""
    return bool(volume.metadata.deletion_timestamp) and LOCAL_PATH in volume.metadata.finalizers


def requested_bytes(claim: Claim) -> int:
    """Return the bytes a claim requests."""
    requests = claim.spec.resources.requests if claim.spec.resources else {}
    return quantity.value(requests.get("storage", "0"))


def capacity_bytes(volume: Volume) -> int:
    """Return a volume's capacity in bytes."""
    return quantity.value(volume.spec.capacity.get("storage", "0"))


def can_provision(found: storage_v1.StorageClass | None, labels: Mapping[str, str]) -> bool:
    """Tell whether a volume of that class can be made for a node with these labels."""
    if found is None or found.provisioner == NO_PROVISIONER:
        return False
    return not found.allowed_topologies or any(
        all(labels.get(want.key) in want.values for want in term.match_label_expressions)
        for term in found.allowed_topologies
    )


def claim_reference(claim: Claim) -> core_v1.ObjectReference:
    """Return the claimRef that binds a volume to `claim`."""
    key = key_of(claim)
    return core_v1.ObjectReference(
        api_version=claim.api_version,
        kind=claim.kind,
        namespace=key.namespace,
        name=key.name,
        uid=claim.metadata.uid,
        resource_version=claim.metadata.resource_version,
    )


def _offers(volume: Volume, claim: Claim) -> bool:
    """Tell whether size, volume mode and access modes satisfy the claim."""
    return (
        capacity_bytes(volume) >= requested_bytes(claim)
        and (volume.spec.volume_mode or "Filesystem") == (claim.spec.volume_mode or "Filesystem")
        and set(claim.spec.access_modes) <= set(volume.spec.access_modes)
    )


def _open(volume: Volume, claim: Claim) -> bool:
    """Tell whether an unbound volume may serve the claim: phase, classes and selector."""
    if volume.status is not None and volume.status.phase not in {"", "Available", "Pending"}:
        return False
    if storage_class_name(volume) != storage_class_name(claim):
        return False
    if (volume.spec.volume_attributes_class_name or "") != (claim.spec.volume_attributes_class_name or ""):
        return False
    return claim.spec.selector is None or matches(claim.spec.selector, volume.metadata.labels)


def _order(volume: Volume) -> tuple[int, str]:
    return capacity_bytes(volume), volume.metadata.name
