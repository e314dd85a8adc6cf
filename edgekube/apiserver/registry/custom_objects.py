"""Translates custom resources between the form in a request and the form in the store.

The store holds an object in the storage version of the time when it was written. Each read prunes it and adds
defaults with the current schema of that version. For built-in kinds, these functions change nothing.
"""

from contextlib import suppress

import msgspec

from edgekube.api.errors import RequestEntityTooLarge
from edgekube.api.resource import AnyResource
from edgekube.apiserver.base.codec import encode
from edgekube.apiserver.cache.store_keys import path_of
from edgekube.apiserver.registry.field_manager import decode_managers
from edgekube.apiserver.registry.storage import StoredObject
from edgekube.apiserver.registry.write_request import WriteRequest
from edgekube.apiserver.store.base import Store
from edgekube.lib.json_types import JsonObject


async def in_request_version(request: WriteRequest, stored: StoredObject) -> StoredObject:
    """Convert a stored object to the version of a request."""
    if request.view is None:
        return stored
    return StoredObject(await request.view.body(stored.body), stored.revision)


async def value_to_store(request: WriteRequest, tree: JsonObject) -> bytes:
    """Encode the object of a request in the storage version."""
    return encode(await request.view.to_storage(tree) if request.view else tree)


async def is_stored(store: Store, request: WriteRequest, *, new: JsonObject, old: JsonObject) -> bool:
    """Return whether an update of a custom resource would write what the store already holds.

    An unchanged object needs a write if it was stored in an earlier version, or with an earlier schema.
    Clients migrate such objects by writing them back unchanged.
    """
    if _without_times(new) != _without_times(old):
        return False
    record = await store.get(path_of(request.target.resource, request.target.key))
    if record is None or record.damage:
        return False
    return bool(msgspec.json.decode(record.value) == msgspec.json.decode(await value_to_store(request, old)))


def _without_times(tree: JsonObject) -> JsonObject:
    managers = decode_managers(tree["metadata"].get("managedFields") or (), known=True)
    owned = {manager: (each.api_version, each.fields) for manager, each in managers.items()}
    return {**tree, "metadata": {**tree["metadata"], "managedFields": owned}}


async def as_read(request: WriteRequest, body: bytes) -> bytes:
    """Apply the schema of the storage version to an object that was just written, as the next read will."""
    storage = request.view.storage if request.view else request.target.resource
    return await request.offload.run(_with_schema, storage, body) if storage.custom else body


def _with_schema(resource: AnyResource, body: bytes) -> bytes:
    assert resource.custom is not None
    tree = msgspec.json.decode(body)
    resource.custom.prune(tree)
    with suppress(RequestEntityTooLarge):
        resource.custom.fill(tree)
        return msgspec.json.encode(tree)
    return body
