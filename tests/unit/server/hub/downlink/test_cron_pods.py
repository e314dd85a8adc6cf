"""Tests which nodes receive the pod of a pinned CronJob, and with it the CronJob's Secrets."""

import asyncio

import pytest

from edgekube.api.kinds.batch_v1 import CRON_JOBS
from edgekube.api.kinds.core_v1 import NODES
from edgekube.api.resource import Key
from tests.support.simulated_cluster import template
from tests.support.simulated_cluster_fixtures import api_config, cluster

__all__ = ["api_config", "cluster"]


@pytest.mark.looptime
async def test_node_has_only_the_cron_pods_that_could_be_placed_on_it(cluster):
    board = await cluster.add_board("barn")
    selector = {"nodeSelector": {"kubernetes.io/hostname": "barn"}}
    pins = {
        "selected": selector,
        "tolerant": selector | {"tolerations": [{"operator": "Exists"}]},
        "named": {"nodeName": "barn"},
    }
    for name, pin in pins.items():
        job = {"spec": {"template": template(name, restartPolicy="Never", **pin)}}
        await cluster.create(CRON_JOBS, name, spec={"schedule": "0 0 30 2 *", "jobTemplate": job})
    for spec, expected in (
        ({"taints": [{"key": "stolen", "effect": "NoSchedule"}]}, {"tolerant", "named"}),
        ({"taints": [{"key": "stolen", "effect": "NoExecute"}]}, {"tolerant"}),
        ({"taints": None, "unschedulable": True}, {"tolerant", "named"}),
        ({"unschedulable": None}, set(pins)),
        ({"unschedulable": True}, set(pins)),
    ):
        await cluster.client.patch(NODES, Key("", "barn"), {"spec": spec})
        await asyncio.sleep(8)
        assert {each.metadata.name for each in board.link.cache.cron_pods} == expected
