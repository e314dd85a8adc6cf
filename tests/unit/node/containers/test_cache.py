"""What the cache of containers believes whom."""

import asyncio

import pytest

from edgekube.lib.aio import race
from edgekube.node.common.container_labels import POD_UID
from edgekube.node.containers.cache import ContainerCache
from edgekube.runtime.base import ContainerInfo, ContainerPhase
from edgekube.runtime.spec import ContainerSpec
from edgekube.testing.runtime.runtime import FakeRuntime


def test_a_container_that_is_gone_does_not_come_back_by_the_word_of_its_maker():
    news: list[str] = []
    cache = ContainerCache(FakeRuntime().containers, news.append, period=60.0)
    made = ContainerInfo(
        id="c1", name="a", image="b", image_id="c", phase=ContainerPhase.CREATED, labels={POD_UID: "u"}
    )
    cache.made(made)
    assert cache.of_pod("u") == (made,)
    assert news == ["u"]
    asyncio.run(cache.refresh("c1"))
    cache.made(made)
    assert cache.of_pod("u") == ()


async def test_a_relist_that_is_asked_for_during_a_list_follows_it(monkeypatch):
    monkeypatch.setattr("edgekube.node.containers.cache.SETTLE", 0.01)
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
async def test_a_container_whose_maker_got_no_answer_is_found_at_once(tmp_path):
    runtime = FakeRuntime()
    await runtime.images.pull("fake/sleep")
    containers = runtime.containers
    cache = ContainerCache(containers, lambda _uid: None, period=3600.0)

    async def create():
        await asyncio.sleep(5)
        with cache.changing("u"):
            await containers.create(
                ContainerSpec(name="a", image="fake/sleep", labels={POD_UID: "u"}, log_path=tmp_path / "log")
            )
            await asyncio.sleep(1)
        await asyncio.sleep(1)

    await race(cache.run(), create())
    assert len(cache.of_pod("u")) == 1
