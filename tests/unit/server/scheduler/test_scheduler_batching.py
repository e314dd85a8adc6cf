"""Tests that the scheduler places several queued pods in one event loop iteration."""

import asyncio

from edgekube.api.kinds.core_v1 import PODS, SERVICE_ACCOUNTS
from edgekube.api.types import core_v1, meta_v1
from edgekube.client.control.informer import Informers
from edgekube.server.scheduler.scheduler import Scheduler


async def test_pods_scheduled_in_one_batch_do_not_overcommit_node(api_client, make, monkeypatch):
    monkeypatch.setattr("edgekube.server.scheduler.scheduler.MAX_BINDINGS", 8)
    account = core_v1.ServiceAccount(metadata=meta_v1.ObjectMeta(name="default", namespace="default"))
    await api_client.create(SERVICE_ACCOUNTS, account)
    for number in range(16):
        await api_client.create(PODS, make.pod(f"p{number}"))
    informers = Informers(api_client)
    scheduler = Scheduler(api_client, informers)
    pods = informers.of(PODS)
    placed = set()
    scheduler.cache.set_node(make.node("n", pods="5"))
    async with asyncio.timeout(60), asyncio.TaskGroup() as group:
        tasks = [group.create_task(part.run()) for part in (informers, scheduler)]
        while sum(bool(pod.status.conditions) for pod in pods) < 16:
            await asyncio.sleep(0)
            placed.add(len(scheduler.cache.node("n").pods))
        for task in tasks:
            task.cancel()
    assert placed == {0, 5}, "all decisions fit into one time slice"
    assert sum(pod.spec.node_name == "n" for pod in pods) == 5
