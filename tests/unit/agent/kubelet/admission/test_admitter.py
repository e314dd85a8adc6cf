"""Tests the admission of the pods that a node receives after an outage."""

import asyncio

import pytest

from edgekube.api.kinds.core_v1 import PODS
from edgekube.api.resource import Key
from tests.support.rollouts import until
from tests.support.simulated_cluster import template
from tests.support.simulated_cluster_fixtures import api_config, cluster

__all__ = ["api_config", "cluster"]
pytestmark = pytest.mark.looptime


@pytest.mark.parametrize(("is_deleted", "phase"), [(True, "Running"), (False, "Failed")])
async def test_pod_that_was_deleted_during_an_outage_frees_its_host_port(cluster, is_deleted, phase):
    board = await cluster.add_board("pi")
    spec = template("app", nodeName="pi")["spec"]
    spec["containers"][0]["ports"] = [{"containerPort": 80, "hostPort": 8080}]
    await cluster.create(PODS, "old", spec=spec)
    await until(lambda: cluster.ready("old"))
    board.cut_off()
    await asyncio.sleep(1)
    if is_deleted:
        await cluster.client.delete(PODS, Key("default", "old"), grace=0)
    await cluster.create(PODS, "new", spec=spec)
    await asyncio.sleep(1)
    board.reconnect()
    await until(lambda: cluster.pods("new")[0].status.phase != "Pending", 60)
    assert cluster.pods("new")[0].status.phase == phase
