"""Ownership graph of all objects, and the decision whether to delete one. Pure."""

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
    """State of an owner."""

    EXISTS = "there"
    DELETING_DEPENDENTS = "being deleted in the foreground, waits for its dependents"
    ABSENT = "not there, or another object has its name"


class ObjectNode(msgspec.Struct, frozen=True, gc=False):
    """An object's identity and metadata in the graph."""

    row: AnyResource
    key: Key
    meta: meta_v1.ObjectMeta

    @property
    def uid(self) -> str:
        """The object's uid."""
        return self.meta.uid

    @property
    def owners(self) -> frozenset[str]:
        """Uids of the owners."""
        return frozenset(reference.uid for reference in self.meta.owner_references)

    @property
    def deleting(self) -> bool:
        """Tell whether the object has a deletionTimestamp."""
        return bool(self.meta.deletion_timestamp)

    @property
    def foreground(self) -> bool:
        """Tell whether it is deleted in the foreground, after its dependents."""
        return self.deleting and FOREGROUND in self.meta.finalizers

    @property
    def orphaning(self) -> bool:
        """Tell whether its dependents are to be orphaned."""
        return self.deleting and ORPHAN in self.meta.finalizers

    def may_own(self, other: "ObjectNode") -> bool:
        """Tell whether a reference of `other` to it counts: none does from outside its namespace."""
        return self.key.namespace in {"", other.key.namespace}

    def blocks(self, owner: str) -> bool:
        """Tell whether it blocks the foreground deletion of `owner`."""
        return any(r.uid == owner and r.block_owner_deletion for r in self.meta.owner_references)


@dataclass(frozen=True, slots=True)
class Decision:
    """Delete the object with `propagation` ("": keep it), or remove the owner references in `drop`."""

    propagation: str = ""
    drop: frozenset[str] = frozenset()


def decide_deletion(item: ObjectNode, owners: Mapping[str, OwnerState], *, has_dependents: bool) -> Decision:
    """Decide on an object with owners: it is deleted when none of them exists any more."""
    states = {uid: owners[uid] for uid in item.owners}
    solid = [uid for uid, state in states.items() if state is OwnerState.EXISTS]
    if item.deleting or not states:
        return Decision()
    if solid:
        return Decision(drop=frozenset(states) - frozenset(solid))
    if OwnerState.DELETING_DEPENDENTS in states.values() and has_dependents:
        return Decision("Foreground")
    if ORPHAN in item.meta.finalizers:
        return Decision("Orphan")
    return Decision("Foreground" if FOREGROUND in item.meta.finalizers else "Background")


class OwnershipGraph:
    """Objects by uid with their dependents, including dependents of unknown owners."""

    def __init__(self) -> None:
        self._items: dict[str, ObjectNode] = {}
        self._dependents: defaultdict[str, set[str]] = defaultdict(set)

    def get(self, uid: str) -> ObjectNode | None:
        """Return one object."""
        return self._items.get(uid)

    def dependents(self, uid: str) -> Iterable[ObjectNode]:
        """Return the objects with a valid owner reference to `uid`."""
        owner = self._items.get(uid)
        items = (self._items[found] for found in self._dependents.get(uid, ()))
        return [item for item in items if owner is None or owner.may_own(item)]

    def has_living_owners(self, item: ObjectNode) -> bool:
        """Tell whether each owner that `item` names is known, and not being deleted."""
        for reference in item.meta.owner_references:
            owner = self._items.get(reference.uid)
            if owner is None or owner.deleting or not owner.may_own(item):
                return False
        return True

    def blocking(self, uid: str) -> Iterable[ObjectNode]:
        """Return the dependents that block the foreground deletion of `uid`."""
        return [item for item in self.dependents(uid) if item.blocks(uid)]

    def set(self, item: ObjectNode) -> None:
        """Add or update an object."""
        uid = item.meta.uid
        owners = item.meta.owner_references
        known = self._items.get(uid)
        if known is None or known.meta.owner_references != owners:
            self._unlink(uid)
            for owner in owners:
                self._dependents[owner.uid].add(uid)
        self._items[uid] = item

    def drop(self, uid: str) -> None:
        """Remove an object."""
        self._unlink(uid)
        self._items.pop(uid, None)

    def _unlink(self, uid: str) -> None:
        known = self._items.get(uid)
        for owner in known.owners if known else ():
            self._dependents[owner].discard(uid)
            if not self._dependents[owner]:
                del self._dependents[owner]
