"""The objects that all nodes have, encoded once: what was broadcast, and what is to be."""

from collections.abc import Mapping

from edgekube.api.resource import Object, key_of
from edgekube.control.object_cache import Lister
from edgekube.hub.downlink.node_view import content_version, object_delta
from edgekube.hub.object_refs import ObjectRef
from edgekube.transport.digest import BUCKETS, bucket_of, checksum_of, equal_buckets
from edgekube.transport.wire import ObjectDelta


class SharedObjects:
    """Follows caches; a change costs the same however much there is."""

    def __init__(self) -> None:
        self._changed: dict[ObjectRef, Object | None] = {}
        self._buckets: dict[int | None, dict[str, ObjectDelta]] = {}
        self._sums = [0] * BUCKETS

    def follow(self, path: str, cache: Lister[Object]) -> None:
        """Share the objects of a cache."""

        def changed(old: Object | None, new: Object | None) -> None:
            if obj := new or old:
                self._changed[ObjectRef(path, *key_of(obj))] = new

        cache.subscribe(changed)

    def take_changes(self) -> list[ObjectDelta]:
        """Return what changed for nodes since the last call; it counts as broadcast from now on."""
        changed = self._changed
        self._changed = {}
        deltas = (
            ObjectDelta(*ref, "", b"")
            if obj is None
            else object_delta(ref, content_version(ref.path, obj), obj)
            for ref, obj in changed.items()
        )
        return [delta for delta in deltas if self._store(delta)]

    def is_pending(self, ref: ObjectRef) -> bool:
        """Tell whether a new object waits for its first broadcast."""
        return ref in self._changed and str(ref) not in self._buckets.get(bucket_of(str(ref)), ())

    def compare(self, checksums: bytes) -> tuple[bytes, Mapping[str, ObjectDelta]]:
        """Return the buckets in which a node has what was broadcast, and all other objects by key."""
        equal = equal_buckets(checksums, self._sums)
        others: dict[str, ObjectDelta] = {}
        for bucket in self._buckets.keys() - set(equal):
            others |= self._buckets[bucket]
        return equal, others

    def _store(self, delta: ObjectDelta) -> bool:
        key = delta.key
        bucket = bucket_of(key)
        held = self._buckets.setdefault(bucket, {})
        before = held[key].version if key in held else ""
        if before == delta.version:
            return False
        if delta.raw:
            held[key] = delta
        else:
            del held[key]
        if bucket is not None:
            for version in filter(None, (before, delta.version)):
                self._sums[bucket] ^= checksum_of(key, version)
        return True
