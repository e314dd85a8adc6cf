"""Tests that the server and the agent free what they allocate for a pod, without a garbage collection."""

import asyncio

import pytest

from edgekube.agent.kubelet.eviction import image_garbage_collection
from edgekube.agent.kubelet.images import pull_records
from tests.support import churn
from tests.support.memory import container_sizes, reference_cycles
from tests.support.simulated_cluster_fixtures import api_config, cluster

__all__ = ["api_config", "cluster"]
pytestmark = pytest.mark.looptime

BOUNDED = {
    # The agent.
    "EventJournal._events",
    "EventRateLimit._known",
    "SourceBuckets._buckets",
    "StatusCheckpoint._outcomes",
    # The server.
    "Controller._work()",
    "EquivalenceCache._evaluators",
    "EventBroadcaster._known",
    "EventBroadcaster._similar",
    "EventReportWriter._created",
    "Informer._siblings",
    "NodeObjects._shared",
    "ObjectStorage._shared",
    "PodReferenceCache._pods",
    "SharedObjects._buckets",
    "WatchCache._decode",
    "WatchCache._history",
    "WatchHistory._history",
}
"""The structures that keep data about deleted objects, up to a fixed limit."""


async def test_deleted_pods_leave_no_reference_cycles_and_no_entries(cluster, monkeypatch):
    async def run_round(name):
        await churn.run_round(cluster.client, name, node="a", image="fake/sleep:1")
        # Let the timers and the periodic cleanups run.
        await asyncio.sleep(61)

    def sizes():
        return container_sizes(board.kubelet, board.link, cluster.api, cluster.tasks, ignored=ignored)

    monkeypatch.setattr(pull_records, "LATE_PULL_SECONDS", 0)
    monkeypatch.setattr(image_garbage_collection, "PERIOD_SECONDS", 30)
    ignored = {*BOUNDED, "Board", "Cluster", "RecordingMachine", "Schemas"}
    board = await cluster.add_board("a")
    await run_round("first")
    first = sizes()
    await run_round("second")
    second = sizes()
    with reference_cycles() as cycles:
        await run_round("third")
    assert not cycles
    growing = dict((second - first) & (sizes() - second))
    assert not growing, "remove these entries with their objects, or limit them and add them to BOUNDED"
    assert "Kubelet.workers" in first, "the search must reach the agent"
    assert "WorkQueue._timers" in first, "the search must reach the controllers"
