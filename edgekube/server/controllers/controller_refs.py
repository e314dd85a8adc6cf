"""Manages the owner references that link pods and other objects to the workload that controls them.

A workload adopts objects that match its selector and have no controller. It releases objects that no longer
match. This follows Kubernetes' ControllerRefManager.
"""

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from typing import Any, Generic, TypeVar

import msgspec

from edgekube.api.helpers.mirror_pods import is_mirror_pod
from edgekube.api.helpers.selectors import matches
from edgekube.api.resource import Key, Object, key_of
from edgekube.api.types import meta_v1
from edgekube.client.control.events import InvolvedObject
from edgekube.client.control.index import Index
from edgekube.client.control.writer import ObjectWriter, guarded_patch

T = TypeVar("T", bound=Object)


@dataclass(frozen=True, slots=True)
class OwnershipPlan(Generic[T]):
    """The objects that a workload keeps, the orphans that it adopts, and the objects that it releases."""

    owned: tuple[T, ...]
    adopt: tuple[T, ...]
    release: tuple[T, ...]


def get_controller_of(obj: Object) -> meta_v1.OwnerReference | None:
    """Return the owner reference with `controller: true`, if any (metav1.GetControllerOf)."""
    for reference in obj.metadata.owner_references:
        if reference.controller:
            return reference
    return None


def is_controlled_by(obj: Object, owner: Object) -> bool:
    """Return whether `owner` is the controller of `obj` (metav1.IsControlledBy)."""
    reference = get_controller_of(obj)
    return reference is not None and reference.uid == owner.metadata.uid


def owner_or_namespace(obj: Object) -> Iterable[str]:
    """Return the key under which an object is indexed by owner.

    The key is the UID of the object's controller, or the object's namespace if it has no controller. A UID
    never equals a namespace, so one index finds both owned objects and orphans.
    """
    reference = get_controller_of(obj)
    return [reference.uid if reference else obj.metadata.namespace]


def is_outside_replica_sets(obj: Object) -> bool:
    """Return whether an object is not controlled by a ReplicaSet.

    Most pods belong to a ReplicaSet. The controllers of other workloads use this filter to skip them.
    """
    reference = get_controller_of(obj)
    return reference is None or reference.kind != "ReplicaSet"


def owner_keys(obj: Object, kind: str) -> Iterable[Key]:
    """Return a list with the key of the workload that controls an object.

    The list is empty if the object has no controller of the given kind.
    """
    reference = get_controller_of(obj)
    return [Key(obj.metadata.namespace, reference.name)] if reference and reference.kind == kind else []


def owner_or_adopter_keys(
    obj: Object,
    kind: str,
    *,
    by_namespace: Index[T, str],
    selector_of: Callable[[T], meta_v1.LabelSelector | None],
) -> Iterable[Key]:
    """Return the keys of the workloads to reconcile when an object changes.

    That is the object's controller, or every workload that could adopt the object if it has no controller.

    Args:
        obj: A pod or a ReplicaSet.
        kind: The kind of the workloads.
        by_namespace: All workloads of that kind, indexed by namespace.
        selector_of: Returns the label selector of a workload.
    """
    if get_controller_of(obj) is not None:
        return owner_keys(obj, kind)
    workloads = by_namespace.of(obj.metadata.namespace)
    return [key_of(workload) for workload in workloads if matches(selector_of(workload), obj.metadata.labels)]


def controller_reference(owner: InvolvedObject) -> meta_v1.OwnerReference:
    """Return an owner reference that makes `owner` the controller (metav1.NewControllerRef)."""
    return meta_v1.OwnerReference(
        api_version=owner.api_version,
        kind=owner.kind,
        name=owner.metadata.name,
        uid=owner.metadata.uid,
        controller=True,
        block_owner_deletion=True,
    )


def plan_ownership(
    owner: Object, selector: meta_v1.LabelSelector, candidates: Iterable[T]
) -> OwnershipPlan[T]:
    """Decide which objects a workload keeps, adopts and releases.

    Args:
        owner: The workload. If it is being deleted, it neither adopts nor releases objects.
        selector: The workload's label selector.
        candidates: The objects to consider. Objects that have a different controller are ignored.
    """
    owned: list[T] = []
    adopt: list[T] = []
    release: list[T] = []
    owner_is_terminating = bool(owner.metadata.deletion_timestamp)
    last_owned_metadata = None
    for obj in candidates:
        # Replicas usually have identical metadata, so reuse the result for the last owned object.
        metadata = (obj.metadata.owner_references, obj.metadata.labels, obj.metadata.annotations)
        if metadata == last_owned_metadata:
            owned.append(obj)
            continue
        reference = get_controller_of(obj)
        is_match = matches(selector, obj.metadata.labels) and not is_mirror_pod(obj)
        if reference is not None and reference.uid == owner.metadata.uid:
            if is_match or owner_is_terminating:
                owned.append(obj)
                last_owned_metadata = metadata
            elif not obj.metadata.deletion_timestamp or obj.metadata.finalizers:
                release.append(obj)
        elif (
            reference is None
            and is_match
            and not owner_is_terminating
            and not obj.metadata.deletion_timestamp
        ):
            adopt.append(obj)
    return OwnershipPlan(tuple(owned), tuple(adopt), tuple(release))


async def claim_objects(
    owner: InvolvedObject,
    selector: meta_v1.LabelSelector,
    by_owner: Index[T, str],
    *,
    owners: ObjectWriter[Any],
    objects: ObjectWriter[T],
    finalizer: str = "",
    may_adopt: Callable[[T], bool] = lambda _orphan: True,
) -> Sequence[T]:
    """Adopt and release objects for a workload, and return those that it controls afterward.

    Args:
        owner: The workload.
        selector: The workload's label selector.
        by_owner: The candidates, indexed by `owner_or_namespace`.
        owners: Reads the workload from the API server, to confirm that it still exists before it adopts.
        objects: Patches the candidates.
        finalizer: A finalizer to add to adopted objects and remove from released ones, or "" for none.
        may_adopt: A condition that an orphan must meet in addition to the selector.
    """
    orphans = filter(may_adopt, by_owner.of(owner.metadata.namespace))
    claimed = plan_ownership(owner, selector, (*by_owner.of(owner.metadata.uid), *orphans))
    for obj in claimed.release:
        await objects.patch(key_of(obj), release_patch(obj, owner, finalizer))
    if not claimed.adopt:
        return claimed.owned
    # The cache may be stale. Check the live owner, because an owner that is being deleted must not adopt.
    live = await owners.get_live(key_of(owner))
    if live is None or live.metadata.uid != owner.metadata.uid or live.metadata.deletion_timestamp:
        return claimed.owned
    adopted = [
        await objects.patch(key_of(obj), adoption_patch(obj, owner, finalizer)) for obj in claimed.adopt
    ]
    return (*claimed.owned, *adopted)


def references_patch(
    obj: Object, references: Iterable[meta_v1.OwnerReference], finalizers: Iterable[str] | None = None
) -> dict[str, Any]:
    """Return a merge patch that replaces an object's owner references.

    Args:
        obj: The object to patch. The patch fails if the object has changed since this version.
        references: The new owner references.
        finalizers: The new finalizers, or None to leave them unchanged.
    """
    changes = {} if finalizers is None else {"finalizers": list(finalizers)}
    return guarded_patch(obj, ownerReferences=msgspec.to_builtins(list(references)), **changes)


def adoption_patch(obj: Object, owner: InvolvedObject, finalizer: str = "") -> dict[str, Any]:
    """Return a merge patch that makes `owner` the controller of `obj`.

    Args:
        obj: The object to adopt.
        owner: The adopting workload.
        finalizer: A finalizer to add as well, or "" for none.
    """
    # The object may already refer to the owner without `controller: true`.
    others = (reference for reference in obj.metadata.owner_references if reference.uid != owner.metadata.uid)
    references = (*others, controller_reference(owner))
    return references_patch(obj, references, {*obj.metadata.finalizers, finalizer} if finalizer else None)


def release_patch(obj: Object, owner: Object, finalizer: str = "") -> dict[str, Any]:
    """Return a merge patch that removes `owner` from the owner references of `obj`.

    Args:
        obj: The object to release.
        owner: The workload that controls it.
        finalizer: A finalizer to remove as well, or "" for none.
    """
    references = (r for r in obj.metadata.owner_references if r.uid != owner.metadata.uid)
    remaining = [name for name in obj.metadata.finalizers if name != finalizer]
    return references_patch(obj, references, remaining if finalizer else None)
