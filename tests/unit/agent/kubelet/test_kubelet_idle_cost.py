"""Count the runtime calls that an idle node makes in one hour of virtual time."""

import asyncio
from collections import Counter
from dataclasses import dataclass, field

import pytest

from edgekube.testing.runtime import FakeMachine

pytestmark = pytest.mark.looptime


@dataclass
class CountingMachine(FakeMachine):
    """A fake machine that counts runtime calls by operation."""

    calls: Counter = field(default_factory=Counter)

    def check(self, verb):
        self.calls[verb] += 1
        super().check(verb)


async def count_calls_for_an_hour(harness):
    harness.machine.calls.clear()
    await asyncio.sleep(3600)
    return harness.machine.calls.copy()


@pytest.fixture
def counted(harness):
    harness.machine = CountingMachine()
    harness.machine.now = harness.now
    return harness


async def test_crash_looping_pod_is_started_about_twelve_times_per_hour(counted, pod_factory):
    harness = counted
    harness.start()
    await asyncio.sleep(60)
    idle = await count_calls_for_an_hour(harness)
    harness.put(pod_factory({"containers": [{"name": "main", "image": "fake/exit:1"}]}))
    await asyncio.sleep(1800)  # The backoff has reached five minutes by then.
    looping = await count_calls_for_an_hour(harness)
    assert 11 <= looping["start"] <= 13
    extra = looping - idle
    # Each restart checks the image, removes, creates and starts a container, and inspects it after each step
    # and event.
    assert sum(extra.values()) <= 13 * 15
    assert looping["pull"] == 0
    assert harness.reporter.last().container_statuses[0].state.waiting.reason == "CrashLoopBackOff"
    assert len(harness.containers()) <= 2


async def test_unavailable_image_is_pulled_about_twelve_times_per_hour(counted, pod_factory):
    harness = counted
    harness.machine.pull_errors["example.org"] = "no route to host"
    harness.start()
    await asyncio.sleep(60)
    idle = await count_calls_for_an_hour(harness)
    harness.put(pod_factory({"containers": [{"name": "main", "image": "example.org/x:1"}]}))
    await asyncio.sleep(1800)
    missing = await count_calls_for_an_hour(harness)
    assert 11 <= missing["pull"] <= 13
    # Each attempt inspects the image three times, lists the images for the namespace's share, and pulls.
    assert sum((missing - idle).values()) <= 13 * 5


async def test_idle_node_makes_only_periodic_calls_to_the_container_runtime(counted, pod_factory):
    harness = counted
    harness.start()
    for number in range(30):
        harness.put(pod_factory(name=f"p{number}", uid=f"uid-{number}"))
    await harness.until(lambda: len(harness.containers()) == 30, 120)
    await asyncio.sleep(60)
    calls = await count_calls_for_an_hour(harness)
    # The agent reads usage every 15 s and checks the runtime every 20 s. It lists containers every minute and
    # images every 5 minutes.
    assert calls["stats"] <= 241
    assert calls["info"] <= 181
    assert calls["list"] <= 61
    assert calls.keys() <= {"stats", "info", "list", "list_images"}, calls
