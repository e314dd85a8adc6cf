"""Tests that the scheduler resumes its work after a restart."""

import asyncio

import pytest

from edgekube.api.kinds.core_v1 import PODS, SERVICE_ACCOUNTS
from edgekube.api.types import core_v1, meta_v1
from edgekube.client.control.informer import Informers
from edgekube.server.scheduler.scheduler import Scheduler
from tests.support.tasks import running
from tests.support.waiting import until


async def test_pod_whose_binding_was_interrupted_is_scheduled_by_the_next_run(api_client, make):
    account = core_v1.ServiceAccount(metadata=meta_v1.ObjectMeta(name="default", namespace="default"))
    await api_client.create(SERVICE_ACCOUNTS, account)
    await api_client.create(PODS, make.pod())
    informers = Informers(api_client)
    scheduler = Scheduler(api_client, informers)
    scheduler.cache.set_node(make.node("n", pods="1"))
    async with running(informers.run()):
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(scheduler, "_bind", lambda *_: asyncio.Event().wait())
            async with running(scheduler.run()):
                await until(lambda: scheduler.cache.node("n").pods)
        async with running(scheduler.run()):
            await until(lambda: [pod.spec.node_name for pod in informers.of(PODS)] == ["n"])
