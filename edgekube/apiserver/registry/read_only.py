"""Writes the objects of read-only kinds, which the server derives itself: no request, so no admission."""

from collections.abc import Sequence

import msgspec

from edgekube.api.resource import AnyResource, Key, Object
from edgekube.apiserver.registry.storage import ObjectStorage


class ReadOnlyObjects:
    """The stored objects of one cluster-scoped resource, for their only writer. Raises StoreError."""

    def __init__(self, storage: ObjectStorage, row: AnyResource) -> None:
        self._storage, self._row = storage, row

    async def names(self) -> Sequence[str]:
        """Return the names of all objects."""
        return [tree["metadata"]["name"] for tree in await self._storage.all(self._row)]

    async def put(self, name: str, obj: Object | None) -> None:
        """Create or replace an object; None deletes it."""
        row, key = self._row, Key("", name)
        stored = await self._storage.read(row, key)
        revision = stored.revision if stored else 0
        if obj is not None:
            value = msgspec.json.encode(
                {"kind": row.kind, "apiVersion": row.api_version, **msgspec.to_builtins(obj)}
            )
            await self._storage.write(row, key, value, expected=revision, durability=row.durability)
        elif revision:
            await self._storage.remove(row, key, expected=revision)
