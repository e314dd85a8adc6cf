"""When controllers and scheduler are well."""

import pytest

from edgekube.api.kinds.core_v1 import NODES, PODS
from edgekube.app.server.leader_tasks import STUCK_SECONDS, LeaderTasks
from edgekube.client.typed import Client
from edgekube.control.informer import Informers
from edgekube.control.queue_metrics import QueueMetrics


@pytest.fixture
def informers():
    made = Informers(Client(None))
    made.of(PODS)
    made.of(NODES).synced.set()
    return made


async def test_who_leads_must_see_the_cluster(informers):
    leading = LeaderTasks(informers)
    assert await leading.scheduler() == ""  # It stands by.
    leading.begin()
    assert await leading.scheduler() == await leading.controllers(()) == "waiting for pods"
    informers.of(PODS).synced.set()
    assert await leading.scheduler() == await leading.controllers(()) == ""


async def test_a_controller_that_is_stuck_is_ill(informers):
    now = [0.0]
    leading = LeaderTasks(informers, tick=lambda: now[0])
    meter = QueueMetrics()
    meter.began("a", 1.0)
    now[0] = STUCK_SECONDS
    assert await leading.controllers([("job", meter), ("ttl", QueueMetrics())]) == ""
    now[0] = STUCK_SECONDS + 2
    assert (
        await leading.controllers([("job", meter), ("ttl", QueueMetrics())]) == "no progress for 600 s: job"
    )
