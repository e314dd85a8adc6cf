"""Write API objects and make each result visible in the informer's cache immediately.

A controller that creates two pods must see both in its cache, even if its watch lags behind. Deletes include
the UID as a precondition, so they never remove a newer object with the same name.
"""

from typing import Any, Generic, TypeVar

from msgspec import Struct, structs

from edgekube.api.errors import Conflict, NotFound
from edgekube.api.resource import Key, Object, Resource, key_of
from edgekube.client.control.informer import Informer
from edgekube.client.typed import MERGE_PATCH, Client

T = TypeVar("T", bound=Object)


class ObjectWriter(Generic[T]):
    """A client for one resource type that stores the result of every write in `cache`."""

    def __init__(self, client: Client, cache: Informer[T]) -> None:
        self.resource: Resource[T] = cache.resource
        self._client = client
        self._cache = cache

    async def create(self, obj: T) -> T:
        """Create an object and return it as it was stored."""
        return self._update_cache(await self._client.create(self.resource, obj))

    async def update(self, obj: T, *, subresource: str = "") -> T:
        """Replace an object and return it as it was stored.

        Raises:
            Conflict: The object has changed since it was read.
        """
        return self._update_cache(await self._client.update(self.resource, obj, subresource=subresource))

    async def update_status(self, obj: T, status: Struct) -> T:
        """Replace an object's status if it differs, and return the resulting object."""
        current: Any = obj
        if status == current.status:
            return obj
        return await self.update(structs.replace(current, status=status), subresource="status")

    async def patch(self, key: Key, patch: object, *, kind: str = MERGE_PATCH, subresource: str = "") -> T:
        """Patch an object and return the result.

        Args:
            key: The namespace and name of the object.
            patch: The patch, as a value that can be encoded as JSON.
            kind: The media type of the patch.
            subresource: The subresource to patch, or "" for the object itself.
        """
        return self._update_cache(
            await self._client.patch(self.resource, key, patch, kind=kind, subresource=subresource)
        )

    async def delete(self, obj: T, *, propagation: str = "", grace: int | None = None) -> bool:
        """Delete an object if it still has the same UID.

        Args:
            obj: The object to delete.
            propagation: Background, Foreground or Orphan, or "" for the default.
            grace: The grace period in seconds, or None for the default.

        Returns:
            False if the object was already deleted or replaced, and True otherwise.
        """
        try:
            remaining = await self._client.delete(
                self.resource, key_of(obj), uid=obj.metadata.uid, propagation=propagation, grace=grace
            )
        except (NotFound, Conflict):
            self._cache.observe_delete(obj)
            return False
        if remaining is None:
            self._cache.observe_delete(obj)
        else:
            self._update_cache(remaining)
        return True

    async def get_live(self, key: Key) -> T | None:
        """Read an object from the API server, bypassing the cache. Return None if it does not exist."""
        try:
            return self._update_cache(await self._client.get(self.resource, key))
        except NotFound:
            return None

    def _update_cache(self, obj: T) -> T:
        self._cache.observe_write(obj)
        return obj


def metadata_patch(uid: str, **fields: Any) -> dict[str, Any]:
    """Return a merge patch for metadata that applies only to the object with this UID."""
    return {"metadata": {"uid": uid, **fields}}


def guarded_patch(obj: Object, **fields: Any) -> dict[str, Any]:
    """Return a merge patch for metadata that fails if the object has changed since it was read."""
    return metadata_patch(obj.metadata.uid, resourceVersion=obj.metadata.resource_version, **fields)


def finalizer_patch(obj: Object, finalizer: str, *, present: bool, **fields: Any) -> dict[str, Any]:
    """Return a guarded patch that adds or removes a finalizer, and sets other metadata `fields`."""
    others = [name for name in obj.metadata.finalizers if name != finalizer]
    return guarded_patch(obj, finalizers=[*others, finalizer] if present else others or None, **fields)
