"""Tests that a resource that cannot be listed does not block controllers for other resources.

This can happen when the resource's conversion webhook is unavailable.
"""

import asyncio

import pytest

from edgekube.api.errors import ServiceUnavailable
from edgekube.api.kinds import core_v1 as core
from edgekube.api.resource import Key
from edgekube.api.types import core_v1, meta_v1
from edgekube.client.control.events import EventBroadcaster
from edgekube.client.control.informer import Informers
from edgekube.client.typed import Client
from edgekube.server.controllers import garbage_collector, resource_quota
from edgekube.server.controllers.context import ControllerContext, ControllerOptions


class Unlistable:
    """A transport on which PodTemplates cannot be listed."""

    def __init__(self, transport):
        self.transport = transport

    async def do(self, call):
        if (call.verb, call.resource.plural) == ("list", "podtemplates"):
            raise ServiceUnavailable("conversion webhook failed")
        return await self.transport.do(call)

    def watch(self, call):
        return self.transport.watch(call)


@pytest.fixture
async def loops(api_transport, monkeypatch):
    monkeypatch.setattr(garbage_collector.controller, "SYNC_TIMEOUT_SECONDS", 0.2)
    client = Client(Unlistable(api_transport))
    informers = Informers(client)
    options = ControllerOptions()
    context = ControllerContext(client, informers, options, EventBroadcaster(client, options.clock))
    parts = [resource_quota.controller.build(context), garbage_collector.controller.build(context), informers]
    tasks = [asyncio.create_task(part.run()) for part in parts]
    yield
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)


async def test_quota_and_garbage_collection_keep_working_when_one_resource_cannot_be_listed(
    api_client, loops
):
    for number in range(8):
        hard = {"pods": "1"} if number == 7 else {"count/podtemplates": "1"}
        meta = meta_v1.ObjectMeta(name=f"q{number}", namespace="default")
        quota = core_v1.ResourceQuota(metadata=meta, spec=core_v1.ResourceQuotaSpec(hard=hard))
        await api_client.create(core.RESOURCE_QUOTAS, quota)
    owner = meta_v1.OwnerReference(api_version="v1", kind="ConfigMap", name="none", uid="missing")
    lost = meta_v1.ObjectMeta(name="lost", namespace="default", owner_references=(owner,))
    await api_client.create(core.CONFIG_MAPS, core_v1.ConfigMap(metadata=lost))
    async with asyncio.timeout(20):
        while not (await api_client.get(core.RESOURCE_QUOTAS, Key("default", "q7"))).status.used:
            await asyncio.sleep(0.01)
        while "lost" in {found.metadata.name for found in (await api_client.list(core.CONFIG_MAPS)).items}:
            await asyncio.sleep(0.01)
