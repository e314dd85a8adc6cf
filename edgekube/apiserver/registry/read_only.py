"""Writes the objects of read-only kinds, which the server derives itself: no request, so no admission."""

from collections.abc import Sequence

import msgspec

from edgekube.api.resource import AnyResource, Key, Object
from edgekube.apiserver.registry.storage import ObjectStorage


class ReadOnlyObjects:
    """Gives the only writer of a read-only resource access to its stored objects. Methods raise StoreError."""

    def __init__(self, storage: ObjectStorage, row: AnyResource) -> None:
        self._storage = storage
        self._row = row

    async def keys(self) -> Sequence[Key]:
        """Return the keys of all objects."""
        found = (tree["metadata"] for tree in await self._storage.all(self._row))
        return [Key(meta.get("namespace", ""), meta["name"]) for meta in found]

    async def put(self, key: Key, obj: Object | None) -> None:
        """Create or replace an object; None deletes it."""
        row = self._row
        stored = await self._storage.read(row, key)
        revision = stored.revision if stored else 0
        if obj is not None:
            value = msgspec.json.encode(
                {"kind": row.kind, "apiVersion": row.api_version, **msgspec.to_builtins(obj)}
            )
            await self._storage.write(row, key, value, expected=revision, durability=row.durability)
        elif revision:
            await self._storage.remove(row, key, expected=revision)
