"""Matches PersistentVolumeClaims with PersistentVolumes, for the volume binder and the scheduler.

The rules follow component-helpers/storage/volume in Kubernetes.
"""

from collections.abc import Iterable, Iterator, Mapping

from msgspec.structs import replace

from edgekube.api import quantity
from edgekube.api.helpers.annotations import STORAGE_CLASS_ANNOTATION
from edgekube.api.helpers.conditions import has_condition
from edgekube.api.helpers.node_affinity import matches_node_selector
from edgekube.api.helpers.selectors import matches
from edgekube.api.resource import key_of
from edgekube.api.types import core_v1, storage_v1

SELECTED_NODE = "volume.kubernetes.io/selected-node"
BIND_COMPLETED = "pv.kubernetes.io/bind-completed"
BOUND_BY_CONTROLLER = "pv.kubernetes.io/bound-by-controller"
PROVISIONED_BY = "pv.kubernetes.io/provisioned-by"
NO_PROVISIONER = "kubernetes.io/no-provisioner"
WAIT_FOR_FIRST_CONSUMER = "WaitForFirstConsumer"
NODE_RESIZE_STATES = frozenset({"NodeResizePending", "NodeResizeInProgress"})
RESIZE_CONDITIONS = frozenset(
    {"Resizing", "FileSystemResizePending", "ControllerResizeError", "NodeResizeError"}
)

LOCAL_PATH = "edgekube.io/local-path"
"""The name of the local-path provisioner, and the finalizer of its volumes.

The finalizer keeps a volume until its node has removed the directory.
"""

Claim = core_v1.PersistentVolumeClaim
Volume = core_v1.PersistentVolume


def is_owned_by_pod(claim: Claim, pod: core_v1.Pod) -> bool:
    """Return whether the PersistentVolumeClaim of an ephemeral volume is owned by this pod.

    A claim that belongs to a previous pod with the same name does not count.
    """
    return any(ref.controller and ref.uid == pod.metadata.uid for ref in claim.metadata.owner_references)


def storage_class_name(obj: Claim | Volume) -> str:
    """Return the StorageClass name of a claim or volume, or "" if it has none."""
    return obj.metadata.annotations.get(STORAGE_CLASS_ANNOTATION) or obj.spec.storage_class_name or ""


def without_binding_annotations(annotations: Mapping[str, str]) -> dict[str, str]:
    """Return the annotations of a claim without those that the scheduler and the binder have added."""
    prefixes = ("pv.kubernetes.io/", "volume.kubernetes.io/")
    return {name: text for name, text in annotations.items() if not name.startswith(prefixes)}


def is_fully_bound(claim: Claim) -> bool:
    """Return whether a PersistentVolumeClaim names a volume and is marked as completely bound."""
    return bool(claim.spec.volume_name) and BIND_COMPLETED in claim.metadata.annotations


def waits_for_first_consumer(claim: Claim, classes: Mapping[str, storage_v1.StorageClass]) -> bool:
    """Return whether a PersistentVolumeClaim's binding waits until a pod using it is scheduled.

    This corresponds to IsDelayBindingMode in Kubernetes.
    """
    storage_class = classes.get(storage_class_name(claim))
    return storage_class is not None and storage_class.volume_binding_mode == WAIT_FOR_FIRST_CONSUMER


def is_bound_to_claim(volume: Volume, claim: Claim) -> bool:
    """Return whether a volume's `claimRef` refers to this claim (IsVolumeBoundToClaim)."""
    ref = volume.spec.claim_ref
    return (
        ref is not None
        and (ref.namespace, ref.name) == (claim.metadata.namespace, claim.metadata.name)
        and ref.uid in {"", claim.metadata.uid}
    )


def is_usable_on_node(volume: Volume, node: str, labels: Mapping[str, str]) -> bool:
    """Return whether a volume's node affinity allows a node (CheckNodeAffinity).

    Args:
        volume: The PersistentVolume.
        node: The name of the node.
        labels: The labels of the node.
    """
    affinity = volume.spec.node_affinity
    return (
        affinity is None
        or affinity.required is None
        or matches_node_selector(affinity.required, node, labels)
    )


def is_stored_on_node(volume: Volume, node: str, *, labels: Mapping[str, str]) -> bool:
    """Return whether a volume is a directory on the node with this name and these labels."""
    spec = volume.spec
    is_pinned = spec.node_affinity is not None and spec.node_affinity.required is not None
    return is_pinned and bool(spec.local or spec.host_path) and is_usable_on_node(volume, node, labels)


def find_matching_volume(
    claim: Claim,
    volumes: Iterable[Volume],
    *,
    node: tuple[str, Mapping[str, str]] | None = None,
    taken: Iterable[str] = (),
) -> Volume | None:
    """Find the best PersistentVolume for a claim (FindMatchingVolume).

    Args:
        claim: The claim to satisfy.
        volumes: The candidate volumes.
        node: The name and labels of a node that must be able to use the volume. None means any node.
        taken: The names of volumes to skip.

    Returns:
        The volume that is reserved for the claim, or else the smallest available volume that satisfies it.
        None if there is no such volume.
    """
    taken = frozenset(taken)
    best = None
    for volume in volumes:
        if volume.metadata.name in taken or any(obstacles(volume, claim)):
            continue
        if node is not None and not is_usable_on_node(volume, *node):
            continue
        if is_bound_to_claim(volume, claim):
            return volume
        if best is None or _sort_key(volume) < _sort_key(best):
            best = volume
    return best


def has_data_source(claim: Claim) -> bool:
    """Return whether a claim requests a volume that is filled from a snapshot or another source."""
    return claim.spec.data_source is not None or claim.spec.data_source_ref is not None


def is_deleted_and_unbound(volume: Volume) -> bool:
    """Return whether the deletion of a PersistentVolume can proceed. It waits for that of a bound claim."""
    return bool(volume.metadata.deletion_timestamp) and not (volume.status and volume.status.phase == "Bound")


def is_being_reclaimed(volume: Volume) -> bool:
    """Return whether a deleted PersistentVolume is waiting for its node to remove the data.

    This applies to local-path volumes, which are directories on one node's disk. As in Kubernetes, the data
    of a volume with the reclaim policy Retain outlives the PersistentVolume.
    """
    return (
        is_deleted_and_unbound(volume)
        and LOCAL_PATH in volume.metadata.finalizers
        and volume.spec.persistent_volume_reclaim_policy != "Retain"
    )


def requested_bytes(claim: Claim) -> int:
    """Return the storage size that a PersistentVolumeClaim requests, in bytes."""
    requests = claim.spec.resources.requests if claim.spec.resources else {}
    return quantity.value(requests.get("storage", "0"))


def capacity_bytes(volume: Volume) -> int:
    """Return a volume's capacity in bytes."""
    return storage_bytes(volume.spec.capacity)


def claim_capacity_bytes(claim: Claim) -> int:
    """Return the capacity in a claim's status in bytes, or 0 if it has none."""
    return storage_bytes(claim.status.capacity if claim.status else {})


def storage_bytes(resources: Mapping[str, str]) -> int:
    """Return the `storage` quantity of a resource list in bytes, or 0 if it has none."""
    return quantity.value(resources.get("storage", "0"))


def resize_state(claim: Claim) -> str:
    """Return the step that a claim's expansion has reached, such as "NodeResizePending", or "" for none."""
    return claim.status.allocated_resource_statuses.get("storage", "") if claim.status else ""


def waits_for_node_expansion(claim: Claim) -> bool:
    """Return whether a claim's status shows that a node must finish its expansion."""
    conditions = claim.status.conditions if claim.status else ()
    return resize_state(claim) in NODE_RESIZE_STATES or has_condition(conditions, "FileSystemResizePending")


def is_expansion_unfinished(claim: Claim, volume_bytes: int) -> bool:
    """Return whether a claim's status does not show yet that its volume has grown to `volume_bytes`."""
    return claim_capacity_bytes(claim) < volume_bytes or (
        waits_for_node_expansion(claim) and requested_bytes(claim) <= volume_bytes
    )


def with_capacity(claim: Claim, size: str) -> Claim:
    """Return a copy of a claim whose status shows that its expansion to `size` is complete."""
    assert claim.status is not None
    states = claim.status.allocated_resource_statuses
    status = replace(
        claim.status,
        capacity={**claim.status.capacity, "storage": size},
        conditions=tuple(each for each in claim.status.conditions if each.type not in RESIZE_CONDITIONS),
        allocated_resource_statuses={name: state for name, state in states.items() if name != "storage"},
    )
    return replace(claim, status=status)


def can_provision(storage_class: storage_v1.StorageClass | None, labels: Mapping[str, str]) -> bool:
    """Return whether a StorageClass can provision a volume for a node with these labels."""
    if storage_class is None or storage_class.provisioner == NO_PROVISIONER:
        return False
    return not storage_class.allowed_topologies or any(
        all(labels.get(requirement.key) in requirement.values for requirement in term.match_label_expressions)
        for term in storage_class.allowed_topologies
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


def mismatch(volume: Volume, claim: Claim) -> str:
    """Return why a volume's size, volume mode or access modes do not satisfy a claim, or "" if they do."""
    if capacity_bytes(volume) < requested_bytes(claim):
        return "requested PV is too small"
    if (volume.spec.volume_mode or "Filesystem") != (claim.spec.volume_mode or "Filesystem"):
        return "incompatible volumeMode"
    return "" if set(claim.spec.access_modes) <= set(volume.spec.access_modes) else "incompatible accessMode"


def obstacles(volume: Volume, claim: Claim) -> Iterator[str]:
    """Yield a sentence for each reason why a PersistentVolume is not selected for a claim.

    Unlike in Kubernetes, no free volume suits a claim with a data source.
    """
    is_reserved = is_bound_to_claim(volume, claim)
    phase = volume.status.phase if volume.status else ""
    if not is_reserved and (volume.spec.claim_ref or phase not in {"", "Available", "Pending"}):
        holder = "a deleted claim" if phase == "Released" else "another claim"
        yield f"It is {phase}, and its claimRef names {holder}."
    if volume.metadata.deletion_timestamp:
        yield "It is being deleted."
    if reason := mismatch(volume, claim):
        requests = claim.spec.resources.requests if claim.spec.resources else {}
        offer = _terms(volume, volume.spec.capacity)
        yield f"It offers {offer}, but the claim requests {_terms(claim, requests)} ({reason})."
    if is_reserved:
        return
    if (offered := storage_class_name(volume)) != (requested := storage_class_name(claim)):
        yield f'Its storageClassName is "{offered}", but that of the claim is "{requested}".'
    if (volume.spec.volume_attributes_class_name or "") != (claim.spec.volume_attributes_class_name or ""):
        yield "It has another volumeAttributesClassName."
    if claim.spec.selector is not None and not matches(claim.spec.selector, volume.metadata.labels):
        yield "Its labels do not match the claim's selector."
    if has_data_source(claim):
        yield "It does not contain the data of the claim's dataSource."


def _terms(obj: Claim | Volume, size: Mapping[str, str]) -> str:
    return (
        f"{size.get('storage', '0')} {'/'.join(obj.spec.access_modes)} {obj.spec.volume_mode or 'Filesystem'}"
    )


def _sort_key(volume: Volume) -> tuple[int, str]:
    return capacity_bytes(volume), volume.metadata.name
