"""Tests how the object storage orders large writes."""

import asyncio
from unittest.mock import Mock

import pytest

from edgekube.api.errors import TooManyRequests
from edgekube.api.kinds.core_v1 import CONFIG_MAPS
from edgekube.api.resource import Durability, Key
from edgekube.apiserver.registry.storage import ObjectStorage
from edgekube.apiserver.store.base import Record


async def test_slow_large_write_delays_only_the_large_writes_of_its_namespace(monkeypatch):
    monkeypatch.setattr("edgekube.apiserver.registry.storage.LARGE_WRITE_WAIT_SECONDS", 0.01)
    finish = asyncio.Event()

    async def put(key, value, **_options):
        if key.endswith("/slow"):
            await finish.wait()
        return Record(key, value, 1, 1)

    storage = ObjectStorage(Mock(store=Mock(put=put)))

    async def write(namespace, name, size):
        value = b'{"metadata":{"name":"a"},"data":{"a":"%s"}}' % (b"x" * size)
        key = Key(namespace, name)
        await storage.write(CONFIG_MAPS, key, value, expected=0, durability=Durability.DURABLE)

    slow = asyncio.create_task(write("shop", "slow", 100_000))
    await asyncio.sleep(0)
    await write("shop", "small", 1000)
    await write("blog", "large", 100_000)
    with pytest.raises(TooManyRequests, match="other large objects of this namespace"):
        await write("shop", "large", 100_000)
    finish.set()
    await slow
    await write("shop", "large", 100_000)
