"""Damages objects in an in-memory store, as a flipped bit on the disk would."""

import asyncio

from edgekube.api.resource import Key
from edgekube.apiserver.cache.store_keys import path_of
from edgekube.apiserver.store.base import Record, StoreEvent


async def damage(server, resource, name, namespace="default"):
    """Damage one object of a running API server, and wait until the server has quarantined it."""
    key = Key(namespace if resource.namespaced else "", name)
    store = server.caches.store
    record = await store.get(path_of(resource, key))
    revision = await store.revision() + 1
    damaged = Record(record.key, b"", revision, record.create_revision, "its checksum does not match")
    store.apply(StoreEvent(damaged, record))
    async with asyncio.timeout(10):
        await server.caches.of(resource).wait_for(revision)
