"""Test how the container cache combines create responses, events and relists."""

import asyncio

import pytest

from edgekube.agent.kubelet.common.container_labels import POD_UID
from edgekube.agent.kubelet.containers.cache import ContainerCache
from edgekube.host.runtime.base import ContainerEvent, ContainerInfo, ContainerPhase
from edgekube.host.runtime.spec import ContainerSpec
from edgekube.lib.aio import race
from edgekube.testing.runtime.runtime import FakeRuntime


def test_late_response_to_container_creation_does_not_put_a_removed_container_back_in_the_cache():
    changed_uids: list[str] = []
    cache = ContainerCache(FakeRuntime().containers, changed_uids.append, period=60.0)
    created = ContainerInfo(
        id="c1", name="a", image="b", image_id="c", phase=ContainerPhase.CREATED, labels={POD_UID: "u"}
    )
    cache.record_created(created)
    assert cache.of_pod("u") == (created,)
    assert changed_uids == ["u"]
    asyncio.run(cache.refresh("c1"))
    cache.record_created(created)
    assert cache.of_pod("u") == ()


async def test_container_relist_requested_during_a_running_relist_runs_afterward(monkeypatch):
    monkeypatch.setattr("edgekube.agent.kubelet.containers.cache.RELIST_DELAY_SECONDS", 0.01)
    containers = FakeRuntime().containers
    lists = asyncio.Queue()

    class SlowContainers:
        events = containers.events

        async def list(self):
            lists.put_nowait(answered := asyncio.Event())
            await answered.wait()
            return await containers.list()

    cache = ContainerCache(SlowContainers(), lambda _uid: None, period=3600.0)

    async def list_twice():
        first = await lists.get()
        await cache._relist.wait()
        first.set()
        await lists.get()

    async with asyncio.timeout(10):
        await race(cache.run(), list_twice())


@pytest.mark.looptime
async def test_container_cache_finds_container_whose_create_response_was_lost(tmp_path):
    runtime = FakeRuntime()
    await runtime.images.pull("fake/sleep")
    containers = runtime.containers
    cache = ContainerCache(containers, lambda _uid: None, period=3600.0)

    async def create():
        await asyncio.sleep(5)
        with cache.defer_events("u"):
            await containers.create(
                ContainerSpec(name="a", image="fake/sleep", labels={POD_UID: "u"}, log_path=tmp_path / "log")
            )
            await asyncio.sleep(1)
        await asyncio.sleep(1)

    await race(cache.run(), create())
    assert len(cache.of_pod("u")) == 1


async def test_list_that_began_before_a_container_was_created_does_not_remove_it_from_the_cache():
    created = ContainerInfo(
        id="c1", name="a", image="b", image_id="c", phase=ContainerPhase.CREATED, labels={POD_UID: "u"}
    )

    class SlowContainers:
        async def list(self):
            cache.record_created(created)
            return []

    cache = ContainerCache(SlowContainers(), lambda _uid: None, period=3600.0)
    await cache._list()
    assert cache.of_pod("u") == (created,)
    await cache._list()
    assert cache.of_pod("u") == ()


@pytest.mark.looptime
async def test_exits_of_several_containers_are_inspected_concurrently():
    inspected = []

    class SlowContainers:
        async def list(self):
            return []

        async def events(self):
            for number in range(10):
                yield ContainerEvent(f"c{number}", "died", {POD_UID: "u"})
            await asyncio.Event().wait()

        async def inspect(self, container):
            inspected.append(container)
            await asyncio.Event().wait()

    await race(ContainerCache(SlowContainers(), lambda _uid: None, period=3600.0).run(), asyncio.sleep(5))
    assert len(inspected) == 10


@pytest.mark.looptime
async def test_containers_are_listed_at_once_when_the_runtime_has_lost_events():
    listed_at = []

    class Containers:
        async def list(self):
            listed_at.append(asyncio.get_running_loop().time())
            return []

        async def events(self):
            await asyncio.sleep(5)
            yield ContainerEvent("", "lost", {})
            await asyncio.Event().wait()

    await race(ContainerCache(Containers(), lambda _uid: None, period=3600.0).run(), asyncio.sleep(10))
    assert listed_at[-1] - listed_at[0] == pytest.approx(5)


async def test_container_cache_ignores_a_container_that_belongs_to_no_pod(tmp_path):
    runtime = FakeRuntime()
    await runtime.images.pull("fake/sleep")
    cache = ContainerCache(runtime.containers, lambda _uid: None, period=60.0)
    for name, labels in (("gate", {}), ("app", {POD_UID: "u"})):
        spec = ContainerSpec(name=name, image="fake/sleep", labels=labels, log_path=tmp_path / name)
        await cache.refresh(await runtime.containers.create(spec))
    assert [each.name for each in cache.all()] == ["app"]
