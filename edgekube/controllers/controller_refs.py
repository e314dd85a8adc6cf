"""Controller references: adopt matching orphans, release objects that no longer match (ControllerRefManager)."""

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from typing import Any, Generic, Protocol, TypeVar

import msgspec

from edgekube.api.helpers.mirror_pods import is_mirror_pod
from edgekube.api.helpers.selectors import matches
from edgekube.api.resource import Key, Object, key_of
from edgekube.api.types import meta_v1
from edgekube.control.events import InvolvedObject
from edgekube.control.index import Index
from edgekube.control.object_cache import Lister
from edgekube.control.writer import ObjectWriter

T = TypeVar("T", bound=Object)


@dataclass(frozen=True, slots=True)
class OwnershipPlan(Generic[T]):
    """Objects already `owned`, orphans to `adopt`, and owned ones to `release`."""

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
    """Index by uid of the controller, or by namespace for objects without one; the two never collide."""
    reference = get_controller_of(obj)
    return [reference.uid if reference else obj.metadata.namespace]


def is_outside_replica_sets(obj: Object) -> bool:
    """Tell whether no ReplicaSet controls `obj`. Most pods have one, and so mean nothing to other workloads."""
    reference = get_controller_of(obj)
    return reference is None or reference.kind != "ReplicaSet"


def count_owned(owners: Lister[Object], owned: Index[Any, str], key: Key) -> int:
    """Return how many objects the owner of that key controls; `owned` is an index by `owner_or_namespace`."""
    owner = owners.get(key)
    return owned.count(owner.metadata.uid) if owner is not None else 0


def owner_keys(obj: Object, kind: str) -> Iterable[Key]:
    """Return the key of the controller of `obj` if it is of that kind."""
    reference = get_controller_of(obj)
    return [Key(obj.metadata.namespace, reference.name)] if reference and reference.kind == kind else []


def owner_or_adopter_keys(
    obj: Object,
    kind: str,
    *,
    by_namespace: Index[T, str],
    selector_of: Callable[[T], meta_v1.LabelSelector | None],
) -> Iterable[Key]:
    """
    Return the keys of the workloads to reconcile when an object changes.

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
    """Decide which of `candidates` the owner keeps, adopts and releases; objects of other controllers are ignored."""
    mine: list[T] = []
    adopt: list[T] = []
    release: list[T] = []
    going = bool(owner.metadata.deletion_timestamp)
    kept = None
    for obj in candidates:
        # Replicas are alike in all that counts here.
        traits = (obj.metadata.owner_references, obj.metadata.labels, obj.metadata.annotations)
        if traits == kept:
            mine.append(obj)
            continue
        reference = get_controller_of(obj)
        fits = matches(selector, obj.metadata.labels) and not is_mirror_pod(obj)
        if reference is not None and reference.uid == owner.metadata.uid:
            if fits or going:
                mine.append(obj)
                kept = traits
            elif not obj.metadata.deletion_timestamp or obj.metadata.finalizers:
                release.append(obj)
        elif reference is None and fits and not going and not obj.metadata.deletion_timestamp:
            adopt.append(obj)
    return OwnershipPlan(tuple(mine), tuple(adopt), tuple(release))


class LiveReader(Protocol):
    """Reads owners from the API instead of the cache."""

    async def get_live(self, key: Key) -> Object | None:
        """Return the object; None when it does not exist."""
        ...


async def claim_objects(
    owner: InvolvedObject,
    selector: meta_v1.LabelSelector,
    candidates: Iterable[T],
    *,
    owners: LiveReader,
    objects: ObjectWriter[T],
    finalizer: str = "",
) -> Sequence[T]:
    """
    Adopt and release objects; return those that `owner` controls afterwards.

    Its controller's `finalizer`, if it has one, comes and goes with the owner reference.
    """
    claimed = plan_ownership(owner, selector, candidates)
    for obj in claimed.release:
        await objects.patch(key_of(obj), release_patch(obj, owner, finalizer))
    if not claimed.adopt:
        return claimed.owned
    # The cache may be stale: an owner that is being deleted must not adopt.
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
    """Return a merge patch that sets owner references, and finalizers if given, of exactly this version of `obj`."""
    changes = {} if finalizers is None else {"finalizers": list(finalizers)}
    return {
        "metadata": {
            "uid": obj.metadata.uid,
            "resourceVersion": obj.metadata.resource_version,
            "ownerReferences": [msgspec.to_builtins(reference) for reference in references],
            **changes,
        }
    }


def adoption_patch(obj: Object, owner: InvolvedObject, finalizer: str = "") -> dict[str, Any]:
    """Return a merge patch that makes `owner` the controller of `obj`."""
    references = (*obj.metadata.owner_references, controller_reference(owner))
    return references_patch(obj, references, {*obj.metadata.finalizers, finalizer} if finalizer else None)


def release_patch(obj: Object, owner: Object, finalizer: str = "") -> dict[str, Any]:
    """Return a merge patch that removes `owner` from the owner references of `obj`."""
    references = (r for r in obj.metadata.owner_references if r.uid != owner.metadata.uid)
    left = [name for name in obj.metadata.finalizers if name != finalizer]
    return references_patch(obj, references, left if finalizer else None)
