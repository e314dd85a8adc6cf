"""Tests which nodes receive the pod of a pinned CronJob, and with it the CronJob's Secrets."""

import asyncio
import json

import pytest

from edgekube.api.edge.cron_pods import SCHEDULE_ANNOTATION
from edgekube.api.kinds.batch_v1 import CRON_JOBS, JOBS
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


@pytest.mark.looptime
async def test_server_and_node_use_a_time_zone_that_was_set_after_the_start(cluster, monkeypatch):
    board = await cluster.add_board("barn")
    monkeypatch.setenv("TZ", "Asia/Kathmandu")
    job = {"spec": {"template": template("report", restartPolicy="Never", nodeName="barn")}}
    await cluster.create(CRON_JOBS, "report", spec={"schedule": "* * * * *", "jobTemplate": job})
    await asyncio.sleep(70)
    started, *_ = (await cluster.client.list(JOBS)).items
    (pod,) = board.link.cache.cron_pods
    assert (
        started.metadata.annotations["batch.kubernetes.io/cronjob-scheduled-timestamp"][-6:],
        json.loads(pod.metadata.annotations[SCHEDULE_ANNOTATION]).get("utc_offset_seconds"),
    ) == ("+05:45", 20700)
