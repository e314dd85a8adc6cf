"""Tests when checks run, when their findings are listed, and when the list counts as complete."""

import asyncio

import pytest

from edgekube.api.types import core_v1, meta_v1
from edgekube.client.control.object_cache import ObjectCache
from edgekube.lib.clock import format_time
from edgekube.lib.problems import Problem, Subject
from edgekube.server.health.check import Check
from edgekube.server.health.monitor import ProblemMonitor
from tests.support.tasks import running

pytestmark = pytest.mark.looptime
OFFLINE = Problem(reason="Offline", message="", subject=Subject.node("pi"), since="2099-01-01T00:00:00Z")


def clock():
    return 1_800_000_000 + asyncio.get_running_loop().time()


def config_map(namespace, data):
    return core_v1.ConfigMap(metadata=meta_v1.ObjectMeta(namespace=namespace, name="a"), data=data)


class Scene:
    def __init__(self):
        self.input = ObjectCache()
        self.silences = ObjectCache()
        self.silences.replace(())
        self.found = ()
        self.runs = 0
        self.has_virtual_time = asyncio.Event()
        check = Check(name="test", find=self.find, inputs=(self.input,), grace_seconds=60)
        self.monitor = ProblemMonitor([check], self.silences, clock=clock)

    def find(self):
        self.runs += 1
        return list(self.found)

    def set(self, found):
        self.found = found
        self.input.replace([config_map("", {})])

    async def run(self):
        await self.has_virtual_time.wait()
        await self.monitor.run()

    async def after(self, seconds):
        self.has_virtual_time.set()
        await asyncio.sleep(seconds)
        return [each.reason for each in self.monitor.current.shown]


@pytest.fixture
async def scene():
    scene = Scene()
    async with running(scene.run()):
        yield scene


async def test_finding_is_listed_after_its_grace_time_and_costs_nothing_while_it_lasts(scene):
    scene.set([])
    assert await scene.after(1) == []
    scene.set([OFFLINE])
    assert await scene.after(55) == []
    assert await scene.after(15) == ["Offline"]
    listed = scene.monitor.current
    assert listed.shown[0].since < format_time(clock() - 60)
    scene.set([OFFLINE])
    await scene.after(100)
    assert (scene.runs, scene.monitor.current) == (3, listed)
    scene.set([])
    assert await scene.after(1) == []


async def test_list_is_incomplete_until_the_first_findings_have_had_their_grace_time(scene):
    assert await scene.after(1) == ["ChecksPending"]
    assert await scene.after(100) == ["ChecksFailing"]
    scene.set([OFFLINE])
    assert await scene.after(55) == ["ChecksPending"]
    assert await scene.after(15) == ["Offline"]


async def test_check_that_raises_keeps_its_findings_and_is_retried(scene):
    scene.set([OFFLINE])
    await scene.after(70)
    scene.set(None)
    assert await scene.after(1) == ["ChecksFailing", "Offline"]
    scene.found = []
    assert await scene.after(15) == []


async def test_silence_ends_and_applies_only_to_its_own_namespace(scene):
    scene.set([OFFLINE])
    scene.silences.set(config_map("shop", {"node.pi.offline": ""}))
    assert await scene.after(70) == ["Offline"]
    scene.silences.set(config_map("kube-system", {"node.pi.offline": format_time(clock() + 30)}))
    assert await scene.after(1) == []
    assert await scene.after(40) == ["Offline"]
