"""Tests the informer against the real API server, with injected transport faults."""

import asyncio

import pytest

from edgekube.api.errors import Expired
from edgekube.api.kinds import core_v1 as core
from edgekube.api.resource import Key
from edgekube.api.types import core_v1, meta_v1
from edgekube.client.base import Unreachable
from edgekube.client.control.index import Index, namespace_of
from edgekube.client.control.informer import Informer, Informers
from edgekube.client.control.writer import ObjectWriter
from edgekube.client.typed import Client


def config_map(name, **data):
    return core_v1.ConfigMap(metadata=meta_v1.ObjectMeta(name=name, namespace="default"), data=data)


class FaultyTransport:
    """A transport that injects faults into watches.

    Each watch raises the next error in `faults`, if there is one. The next `ends` watches end immediately. If
    `drops_events` is set, watches stay open but deliver nothing.
    """

    def __init__(self, transport):
        self.transport = transport
        self.faults = []
        self.ends = 0
        self.drops_events = False
        self.lists = 0
        self.watches = []

    async def do(self, call):
        self.lists += call.verb == "list"
        return await self.transport.do(call)

    async def watch(self, call):
        self.watches.append(asyncio.get_running_loop().time())
        if self.faults:
            raise self.faults.pop(0)
        if self.ends:
            self.ends -= 1
            return
        if self.drops_events:
            await asyncio.Event().wait()
        async for event in self.transport.watch(call):
            yield event


@pytest.fixture
def faulty_transport(api_transport):
    return FaultyTransport(api_transport)


@pytest.fixture
async def informer(faulty_transport):
    informer = Informer(
        Client(faulty_transport), core.CONFIG_MAPS, fields="metadata.namespace=default", jitter=lambda: 0.5
    )
    task = asyncio.create_task(informer.run())
    await informer.synced.wait()
    yield informer
    task.cancel()
    await asyncio.gather(task, return_exceptions=True)


async def settle():
    for _ in range(50):
        await asyncio.sleep(0)


async def wait_for_cached_data(informer, name, data):
    """Wait until the cached ConfigMap has this data, or until it is absent if `data` is None."""
    for _ in range(2000):
        found = informer.get(Key("default", name))
        if (found.data if found else None) == data:
            return
        await asyncio.sleep(0.005)
    raise AssertionError(f"{name}: {found}")


async def test_informer_cache_follows_create_update_and_delete(informer, api_client):
    await api_client.create(core.CONFIG_MAPS, config_map("a", x="1"))
    await wait_for_cached_data(informer, "a", {"x": "1"})
    await api_client.patch(core.CONFIG_MAPS, Key("default", "a"), {"data": {"x": "2"}})
    await wait_for_cached_data(informer, "a", {"x": "2"})
    await api_client.delete(core.CONFIG_MAPS, Key("default", "a"))
    await wait_for_cached_data(informer, "a", None)


async def test_informer_lists_large_collections_in_pages(faulty_transport, api_client, monkeypatch):
    for number in range(7):
        await api_client.create(core.CONFIG_MAPS, config_map(f"c{number}"))
    monkeypatch.setattr("edgekube.client.control.informer.PAGE_SIZE", 3)
    informer = Informer(Client(faulty_transport), core.CONFIG_MAPS, fields="metadata.namespace=default")
    task = asyncio.create_task(informer.run())
    await informer.synced.wait()
    assert len(informer) == 7
    assert faulty_transport.lists == 3
    task.cancel()


@pytest.mark.looptime
async def test_informer_backs_off_when_watches_end_immediately(faulty_transport):
    faulty_transport.ends = 10**9
    informer = Informer(Client(faulty_transport), core.CONFIG_MAPS, jitter=lambda: 0.5)
    task = asyncio.create_task(informer.run())
    await asyncio.sleep(60)
    assert 5 < len(faulty_transport.watches) < 15
    assert faulty_transport.lists == 1
    task.cancel()


async def test_informer_resumes_a_broken_watch_without_relisting(faulty_transport, api_client):
    faulty_transport.faults = [Unreachable("cut")]
    informer = Informer(
        Client(faulty_transport), core.CONFIG_MAPS, fields="metadata.namespace=default", jitter=lambda: 0.0
    )
    task = asyncio.create_task(informer.run())
    await informer.synced.wait()
    await api_client.create(core.CONFIG_MAPS, config_map("a", x="1"))
    await wait_for_cached_data(informer, "a", {"x": "1"})
    assert faulty_transport.lists == 1
    task.cancel()


async def test_informer_relists_after_compaction_and_reports_the_differences(faulty_transport, api_client):
    await api_client.create(core.CONFIG_MAPS, config_map("old"))
    faulty_transport.faults = [Expired("compacted")]
    informer = Informer(
        Client(faulty_transport), core.CONFIG_MAPS, fields="metadata.namespace=default", jitter=lambda: 0.0
    )
    changes = []
    informer.subscribe(
        lambda old, new: changes.append((old and old.metadata.name, new and new.metadata.name))
    )
    task = asyncio.create_task(informer.run())
    await informer.synced.wait()
    await api_client.delete(core.CONFIG_MAPS, Key("default", "old"))
    await api_client.create(core.CONFIG_MAPS, config_map("new"))
    await wait_for_cached_data(informer, "new", {})
    assert changes == [(None, "old"), ("old", None), (None, "new")]
    assert faulty_transport.lists == 2
    task.cancel()


async def test_own_writes_appear_in_informer_cache_before_the_watch_delivers_them(
    faulty_transport, api_client
):
    faulty_transport.drops_events = True
    informer = Informer(Client(faulty_transport), core.CONFIG_MAPS, fields="metadata.namespace=default")
    task = asyncio.create_task(informer.run())
    await informer.synced.wait()
    writer = ObjectWriter(api_client, informer)
    created = await writer.create(config_map("a", x="1"))
    assert informer.get(Key("default", "a")) == created
    await writer.patch(Key("default", "a"), {"data": {"x": "2"}})
    assert informer.get(Key("default", "a")).data == {"x": "2"}
    assert await writer.delete(created)
    assert informer.get(Key("default", "a")) is None
    assert not await writer.delete(created)
    task.cancel()


async def test_delayed_watch_events_do_not_overwrite_newer_writes_in_informer_cache(informer, api_client):
    writer = ObjectWriter(api_client, informer)
    await writer.create(config_map("a", x="0"))
    seen = []
    informer.subscribe(lambda _old, new: seen.append(int(new.data["x"])) if new else None)
    for number in range(1, 20):
        await writer.patch(Key("default", "a"), {"data": {"x": str(number)}})
        await asyncio.sleep(0)
    await settle()
    assert seen == sorted(seen)
    assert informer.get(Key("default", "a")).data == {"x": "19"}


async def test_stale_write_response_does_not_restore_deleted_object_in_informer_cache(informer, api_client):
    created = await api_client.create(core.CONFIG_MAPS, config_map("a"))
    await wait_for_cached_data(informer, "a", {})
    await api_client.delete(core.CONFIG_MAPS, Key("default", "a"))
    await wait_for_cached_data(informer, "a", None)
    informer.observe_write(created)
    assert informer.get(Key("default", "a")) is None


async def test_informer_index_follows_object_changes(informer, api_client):
    index = Index(informer, lambda found: found.data.values())
    await api_client.create(core.CONFIG_MAPS, config_map("a", x="red"))
    await wait_for_cached_data(informer, "a", {"x": "red"})
    assert [found.metadata.name for found in index.of("red")] == ["a"]
    await api_client.patch(core.CONFIG_MAPS, Key("default", "a"), {"data": {"x": "blue"}})
    await wait_for_cached_data(informer, "a", {"x": "blue"})
    assert index.of("red") == ()
    await api_client.delete(core.CONFIG_MAPS, Key("default", "a"))
    await wait_for_cached_data(informer, "a", None)
    assert index.of("blue") == ()


async def test_informer_requested_after_startup_is_started_and_shared(api_client):
    informers = Informers(api_client)
    task = asyncio.create_task(informers.run())
    await asyncio.sleep(0)
    late = informers.of(core.NAMESPACES)
    assert informers.of(core.NAMESPACES) is late
    await asyncio.wait_for(late.synced.wait(), 10)
    assert informers.of(core.NAMESPACES, fields="metadata.name=default") is not late
    task.cancel()
    await asyncio.gather(task, return_exceptions=True)


async def test_identical_requests_for_an_informer_index_share_one_index(api_client):
    informers = Informers(api_client)
    config_maps = informers.of(core.CONFIG_MAPS)
    index = informers.index(core.CONFIG_MAPS, namespace_of)
    config_maps.set(config_map("a"))
    assert informers.index(core.CONFIG_MAPS, namespace_of) is index
    assert [found.metadata.name for found in index.of("default")] == ["a"]
    assert informers.index(core.SECRETS, namespace_of).of("default") == ()
