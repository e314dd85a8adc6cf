"""Tests the health checks of the controllers and the scheduler."""

import pytest

from edgekube.api.kinds.core_v1 import NODES, PODS
from edgekube.client.control.informer import Informers
from edgekube.client.control.queue_metrics import QueueMetrics
from edgekube.client.typed import Client
from edgekube.server.app.leader import STUCK_SECONDS, LeaderTasks


@pytest.fixture
def informers():
    result = Informers(Client(None))
    result.of(PODS)
    result.of(NODES).synced.set()
    return result


async def test_scheduler_and_controllers_are_unhealthy_until_their_informers_have_synced(informers):
    tasks = LeaderTasks(informers)
    assert await tasks.scheduler() == ""  # A standby server is healthy.
    tasks.begin()
    assert (
        await tasks.scheduler()
        == await tasks.controllers(())
        == "informer caches have not synced yet, waiting for pods"
    )
    informers.of(PODS).synced.set()
    assert await tasks.scheduler() == await tasks.controllers(()) == ""


async def test_stuck_controller_fails_the_health_check(informers):
    now = [0.0]
    tasks = LeaderTasks(informers, tick=lambda: now[0])
    metrics = QueueMetrics()
    metrics.began("a", 1.0)
    now[0] = STUCK_SECONDS
    assert await tasks.controllers([("job", metrics), ("ttl", QueueMetrics())]) == ""
    now[0] = STUCK_SECONDS + 2
    assert (
        await tasks.controllers([("job", metrics), ("ttl", QueueMetrics())])
        == "these controllers have made no progress for 600 s: job"
    )
