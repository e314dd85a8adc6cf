"""Tracks the API objects that are broadcast to all nodes, and encodes each object only once."""

from collections.abc import Mapping

from edgekube.api.resource import Object, key_of
from edgekube.client.control.object_cache import Lister
from edgekube.client.control.object_errors import ObjectErrors
from edgekube.protocol.digest import BUCKETS, bucket_of, checksum_of, equal_buckets
from edgekube.protocol.wire import ObjectDelta
from edgekube.server.hub.downlink.node_view import content_version, object_delta
from edgekube.server.hub.object_refs import ObjectRef


class SharedObjects:
    """Holds the API objects that were broadcast to all nodes, and the changes not yet broadcast.

    The objects are grouped into buckets with checksums (see `protocol.digest`). The cost of a change does
    not depend on the number of objects.
    """

    def __init__(self, errors: ObjectErrors) -> None:
        self._errors = errors
        self._changed: dict[ObjectRef, Object | None] = {}
        self._buckets: dict[int | None, dict[str, ObjectDelta]] = {}
        self._sums = [0] * BUCKETS

    def follow(self, path: str, cache: Lister[Object]) -> None:
        """Subscribe to an informer's cache, so that its API objects are broadcast to all nodes.

        `path` is the resource path of the objects, such as `v1/services`.
        """

        def changed(old: Object | None, new: Object | None) -> None:
            if obj := new or old:
                self._changed[ObjectRef(path, *key_of(obj))] = new

        cache.subscribe(changed)

    def take_changes(self) -> list[ObjectDelta]:
        """Return the API objects that changed since the last call, and mark them as broadcast."""
        changed = self._changed
        self._changed = {}
        deltas = []
        for ref, obj in changed.items():
            if obj is None:
                deltas.append(ObjectDelta(*ref, "", b""))
                continue
            with self._errors.isolate(obj, component="hub"):
                deltas.append(object_delta(ref, content_version(ref.path, obj), obj))
        return [delta for delta in deltas if self._store(delta)]

    def is_pending(self, ref: ObjectRef) -> bool:
        """Return True if a new API object has not been broadcast to the nodes yet."""
        return ref in self._changed and str(ref) not in self._buckets.get(bucket_of(str(ref)), ())

    def compare(self, checksums: bytes) -> tuple[bytes, Mapping[str, ObjectDelta]]:
        """Find the broadcast API objects that may be out of date on a node.

        The objects are grouped into hash buckets, and `checksums` holds the node's checksum for each bucket.

        Returns:
            The numbers of the buckets whose checksums match, and all objects outside these buckets by key.
        """
        equal = equal_buckets(checksums, self._sums)
        others: dict[str, ObjectDelta] = {}
        for bucket in self._buckets.keys() - set(equal):
            others |= self._buckets[bucket]
        return equal, others

    def _store(self, delta: ObjectDelta) -> bool:
        """Store a changed API object, and update the checksum of the hash bucket that contains it.

        Returns:
            False if this version of the object was already stored.
        """
        key = delta.key
        bucket = bucket_of(key)
        objects = self._buckets.setdefault(bucket, {})
        previous_version = objects[key].version if key in objects else ""
        if previous_version == delta.version:
            return False
        if delta.raw:
            objects[key] = delta
        else:
            del objects[key]
        if bucket is not None:
            for version in filter(None, (previous_version, delta.version)):
                self._sums[bucket] ^= checksum_of(key, version)
        return True
