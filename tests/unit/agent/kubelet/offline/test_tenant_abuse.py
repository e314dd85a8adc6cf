"""Test that a user with one namespace cannot fill up or reboot shared nodes."""

import asyncio

import msgspec
import pytest

from edgekube.api.kinds import core_v1 as core
from edgekube.api.resource import Key
from edgekube.server.hub.downlink import cron_pods
from tests.support.simulated_cluster import until
from tests.support.simulated_cluster_fixtures import api_config, cluster

__all__ = ["api_config", "cluster"]

pytestmark = pytest.mark.attack("user", "fills the disks of shared nodes or reboots them")


@pytest.mark.looptime
async def test_one_namespace_cannot_fill_the_agent_cache_with_service_metadata_or_cron_jobs(
    cluster, monkeypatch
):
    monkeypatch.setattr(cron_pods, "MAX_PER_NAMESPACE", 1)
    cache = (await cluster.add_board("barn")).link.cache
    meta = {
        "annotations": {"a": "a" * 200_000, "b": "b" * 1020, "edgekube.io/balance": "random"},
        "labels": {f"l{n}": "v" * 63 for n in range(1000)},
    }
    await cluster.create(core.SERVICES, "fat", metadata=meta, spec={"ports": [{"port": 80}]})
    await until(lambda: cache.services.get(Key("default", "fat")))
    cached = cache.services.get(Key("default", "fat"))
    assert len(msgspec.json.encode(cached)) < 3000
    assert cached.metadata.annotations["edgekube.io/balance"] == "random"
    for name in ("one", "two"):
        await cluster.cron_job(name, "barn", "0 0 30 2 *")
        await until(lambda: len(cache.cron_pods))
    await asyncio.sleep(5)
    assert len(cache.cron_pods) == 1
