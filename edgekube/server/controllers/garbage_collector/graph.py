"""Tracks which objects own which others, and decides whether an object must be deleted.

The code in this module does no I/O.
"""

from collections import defaultdict
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from enum import Enum

import msgspec

from edgekube.api.resource import AnyResource, Key
from edgekube.api.types import meta_v1

FOREGROUND = "foregroundDeletion"
ORPHAN = "orphan"


class OwnerState(Enum):
    """The state of the object that an owner reference points to."""

    EXISTS = "there"
    DELETING_DEPENDENTS = "being deleted in the foreground, waits for its dependents"
    ABSENT = "not there, or another object has its name"


class ObjectNode(msgspec.Struct, frozen=True, gc=False):
    """A node in the ownership graph, which holds one object's identity and metadata."""

    resource: AnyResource
    key: Key
    meta: meta_v1.ObjectMeta

    @property
    def uid(self) -> str:
        """The UID of the API object that this entry of the ownership graph represents."""
        return self.meta.uid

    @property
    def owners(self) -> frozenset[str]:
        """The UIDs of the object's owners."""
        return frozenset(reference.uid for reference in self.meta.owner_references)

    @property
    def deleting(self) -> bool:
        """Whether the object has a `deletionTimestamp`."""
        return bool(self.meta.deletion_timestamp)

    @property
    def foreground(self) -> bool:
        """Whether the object is in foreground deletion, which deletes its dependents first."""
        return self.deleting and FOREGROUND in self.meta.finalizers

    @property
    def orphaning(self) -> bool:
        """Whether the object is being deleted and its dependents must be orphaned."""
        return self.deleting and ORPHAN in self.meta.finalizers

    def may_own(self, other: "ObjectNode") -> bool:
        """Return whether this object can own `other`. An owner in a different namespace is invalid."""
        return self.key.namespace in {"", other.key.namespace}

    def blocks(self, owner: str) -> bool:
        """Return whether this object blocks the foreground deletion of the owner with the given UID."""
        return any(r.uid == owner and r.block_owner_deletion for r in self.meta.owner_references)


@dataclass(frozen=True, slots=True)
class Decision:
    """The action that the garbage collector must take for an object."""

    propagation: str = ""
    """The propagation policy to delete the object with, or "" to keep the object."""
    drop: frozenset[str] = frozenset()
    """The UIDs of the owner references to remove from an object that is kept."""


def decide_deletion(item: ObjectNode, owners: Mapping[str, OwnerState], *, has_dependents: bool) -> Decision:
    """Decide whether to delete an object, which happens when none of its owners exists anymore.

    Args:
        item: The object.
        owners: The state of each of its owners, by UID.
        has_dependents: Whether the object owns other objects.
    """
    states = {uid: owners[uid] for uid in item.owners}
    existing = [uid for uid, state in states.items() if state is OwnerState.EXISTS]
    if item.deleting or not states:
        return Decision()
    if existing:
        return Decision(drop=frozenset(states) - frozenset(existing))
    if OwnerState.DELETING_DEPENDENTS in states.values() and has_dependents:
        return Decision("Foreground")
    if ORPHAN in item.meta.finalizers:
        return Decision("Orphan")
    return Decision("Foreground" if FOREGROUND in item.meta.finalizers else "Background")


class OwnershipGraph:
    """An index of all objects and their dependents by UID.

    The dependents of an owner can be looked up even if the owner itself is not in the graph.
    """

    def __init__(self) -> None:
        self._items: dict[str, ObjectNode] = {}
        self._dependents: defaultdict[str, set[str]] = defaultdict(set)

    def get(self, uid: str) -> ObjectNode | None:
        """Return the object with the given UID, or None if it is not in the ownership graph."""
        return self._items.get(uid)

    def dependents(self, uid: str) -> Iterable[ObjectNode]:
        """Return the objects with a valid owner reference to `uid`."""
        owner = self._items.get(uid)
        items = (self._items[found] for found in self._dependents.get(uid, ()))
        return [item for item in items if owner is None or owner.may_own(item)]

    def has_living_owners(self, item: ObjectNode) -> bool:
        """Return whether all of an object's owners are in the graph and none is being deleted."""
        for reference in item.meta.owner_references:
            owner = self._items.get(reference.uid)
            if owner is None or owner.deleting or not owner.may_own(item):
                return False
        return True

    def blocking(self, uid: str) -> Iterable[ObjectNode]:
        """Return the dependents that block the foreground deletion of the object with this UID."""
        return [item for item in self.dependents(uid) if item.blocks(uid)]

    def set(self, item: ObjectNode) -> None:
        """Add an object to the garbage collector's ownership graph, or update it."""
        uid = item.meta.uid
        owners = item.meta.owner_references
        known = self._items.get(uid)
        if known is None or known.meta.owner_references != owners:
            self._unlink(uid)
            for owner in owners:
                self._dependents[owner.uid].add(uid)
        self._items[uid] = item

    def drop(self, uid: str) -> None:
        """Remove an object from the garbage collector's ownership graph."""
        self._unlink(uid)
        self._items.pop(uid, None)

    def _unlink(self, uid: str) -> None:
        known = self._items.get(uid)
        for owner in known.owners if known else ():
            self._dependents[owner].discard(uid)
            if not self._dependents[owner]:
                del self._dependents[owner]
