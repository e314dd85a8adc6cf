"""Writes the objects of read-only kinds, which the server generates itself.

These writes are not API requests, so they skip admission.
"""

from collections.abc import Sequence

import msgspec

from edgekube.api.resource import AnyResource, Key, Object
from edgekube.apiserver.registry.storage import ObjectStorage


class ReadOnlyObjects:
    """Reads and writes the stored objects of a resource that API clients can only read.

    Only the server component that generates those objects uses this class. The methods may raise StoreError.
    """

    def __init__(self, storage: ObjectStorage, resource: AnyResource) -> None:
        self._storage = storage
        self._resource = resource

    async def keys(self) -> Sequence[Key]:
        """Return the namespace and name of every stored object of this resource."""
        all_metadata = (tree["metadata"] for tree in await self._storage.all(self._resource))
        return [Key(meta.get("namespace", ""), meta["name"]) for meta in all_metadata]

    async def put(self, key: Key, obj: Object | None) -> None:
        """Create or replace an object. If `obj` is None, delete it."""
        resource = self._resource
        stored = await self._storage.read(resource, key)
        revision = stored.revision if stored else 0
        if obj is not None:
            value = msgspec.json.encode(
                {"kind": resource.kind, "apiVersion": resource.api_version, **msgspec.to_builtins(obj)}
            )
            await self._storage.write(resource, key, value, expected=revision, durability=resource.durability)
        elif revision:
            await self._storage.remove(resource, key, expected=revision)
