"""Tests when the writes of a namespace wait for the other servers."""

import asyncio
from unittest.mock import AsyncMock, Mock

import pytest

from edgekube.api.errors import TooManyRequests
from edgekube.api.kinds.core_v1 import CONFIG_MAPS, EVENTS
from edgekube.api.resource import Durability, Key
from edgekube.apiserver.registry.storage import ObjectStorage
from edgekube.apiserver.registry.write_pacing import WritePacing, WriteQueue
from edgekube.apiserver.server import ApiServer, ApiServerConfig
from edgekube.apiserver.store.base import Record
from edgekube.lib.tasks import gather, time_limit
from tests.support.apiserver.api import ADMIN, JOE, Api, running

pytestmark = pytest.mark.looptime


async def write(pacing, namespace, size=0):
    async with pacing.writing(WriteQueue(namespace, is_trusted=False), size):
        pass


@pytest.mark.parametrize(("size", "expected"), [(0, [256, 512]), (1 << 20, list(range(2, 600, 2)))])
async def test_concurrent_writes_wait_for_the_servers_after_each_finished_window(size, expected):
    finished = []
    waits = []

    async def wait_for_servers(_namespace):
        waits.append(len(finished))

    async def write_slowly():
        async with pacing.writing(WriteQueue("shop", is_trusted=False), size):
            await asyncio.sleep(0.01)
            finished.append(size)

    pacing = WritePacing(wait_for_servers)
    await gather(*(write_slowly() for _ in range(600)))
    assert waits == expected


async def test_full_window_delays_only_its_namespace_until_the_servers_have_caught_up():
    caught_up = asyncio.Event()
    pacing = WritePacing(lambda _namespace: caught_up.wait())
    await write(pacing, "shop", 2 << 20)
    with pytest.raises(TooManyRequests, match="earlier writes of this namespace"):
        await write(pacing, "shop")
    for namespace in ("blog", *2 * ("", "kube-system", "kube-node-lease")):
        await write(pacing, namespace, 2 << 20)
    caught_up.set()
    await write(pacing, "shop")


async def test_deletion_counts_the_old_object_but_eviction_of_an_event_never_waits(monkeypatch):
    monkeypatch.setattr(
        "edgekube.apiserver.registry.storage.EventRetention.add", lambda *_: {Key("shop", "old"): 1}
    )
    store = AsyncMock()
    store.put.return_value = store.delete.return_value = Record("", b"", 1, 1)
    storage = ObjectStorage(
        Mock(store=store, bytes_at=lambda *_: 2 << 20), WritePacing(lambda _namespace: asyncio.Event().wait())
    )
    await storage.remove(CONFIG_MAPS, Key("shop", "a"), expected=1)
    with pytest.raises(TooManyRequests, match="earlier writes of this namespace"):
        await storage.remove(CONFIG_MAPS, Key("shop", "b"), expected=1)
    event = b'{"metadata":{"name":"a"}}'
    await storage.write(EVENTS, Key("blog", "a"), event, expected=0, durability=Durability.VOLATILE)
    assert store.delete.await_count == 2


@pytest.mark.looptime(False)
@pytest.mark.attack("user", "blocks the workers of the hub and of the controllers with paced writes")
@pytest.mark.parametrize("size", [0, 100_000])
async def test_nodes_and_controllers_do_not_queue_behind_the_writes_of_users(store, schemas, size):
    is_waiting = asyncio.Event()
    caught_up = asyncio.Event()

    async def wait_for_servers(_namespace):
        is_waiting.set()
        await caught_up.wait()

    def create(name, size, user):
        body = {"metadata": {"name": name}, "data": {"a": "x" * size}}
        return Api(server).post(CONFIG_MAPS.path("default"), body, user=user)

    async def flood():
        for number in range(4):
            await create(f"flood-{number}", 900_000, JOE)

    config = ApiServerConfig(trusted=frozenset({"joe"}))
    async with running(ApiServer(store, schemas, config, pacing=WritePacing(wait_for_servers))) as server:
        flooding = asyncio.create_task(flood())
        await is_waiting.wait()
        async with time_limit(3):
            await create("of-controller", size, ADMIN)
            await Api(server).delete(f"{CONFIG_MAPS.path('default')}/flood-0")
        assert not flooding.done()
        caught_up.set()
        await flooding
