"""Tests that the scheduler resumes its work after a restart."""

import asyncio

import pytest
from msgspec.structs import replace

from edgekube.api.edge.pod_rollouts import UPDATE_ANNOTATION, PodUpdate, encode
from edgekube.api.kinds.core_v1 import CONFIG_MAPS, PODS, SERVICE_ACCOUNTS
from edgekube.api.types import core_v1, meta_v1
from edgekube.client.control.informer import Informers
from edgekube.server.scheduler.scheduler import Scheduler
from tests.support.rollout_states import announced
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


@pytest.mark.parametrize("node", ["a", "b"])
async def test_replacement_goes_to_the_node_that_downloaded_before_the_restart(api_client, make, node):
    account = core_v1.ServiceAccount(metadata=meta_v1.ObjectMeta(name="default", namespace="default"))
    await api_client.create(SERVICE_ACCOUNTS, account)
    informers = Informers(api_client)
    stored = informers.of(CONFIG_MAPS)
    first = Scheduler(api_client, informers)
    update = encode(PodUpdate(id="new-0", images=("app:new",), keeps_node=True))
    first.cache.set_pod(
        announced(node, annotations={UPDATE_ANNOTATION: update}, deletionTimestamp="2026-01-01T00:00:00Z")
    )
    second = Scheduler(api_client, informers)
    for name in "ab":
        second.cache.set_node(make.node(name))
    async with running(informers.run()):
        async with running(first.run()):
            await until(lambda: len(stored))
        new = make.pod()
        await api_client.create(
            PODS, replace(new, metadata=replace(new.metadata, labels={"pod-template-hash": "new"}))
        )
        async with running(second.run()):
            await until(lambda: [pod.spec.node_name for pod in informers.of(PODS)] == [node])
            await until(lambda: not len(stored))


@pytest.mark.looptime
@pytest.mark.attack("user", "keeps all bindings of the scheduler waiting")
async def test_hanging_bindings_of_one_namespace_do_not_stop_another_one(api_client, make, monkeypatch):
    monkeypatch.setattr("edgekube.server.scheduler.scheduler.MAX_BINDINGS", 2)
    for namespace, count in (("default", 6), ("kube-public", 1)):
        metadata = meta_v1.ObjectMeta(name="default", namespace=namespace)
        await api_client.create(SERVICE_ACCOUNTS, core_v1.ServiceAccount(metadata=metadata))
        for number in range(count):
            pod = make.pod(f"p{number}")
            await api_client.create(PODS, replace(pod, metadata=replace(pod.metadata, namespace=namespace)))
    informers = Informers(api_client)
    scheduler = Scheduler(api_client, informers)
    scheduler.cache.set_node(make.node("n", pods="10"))
    bind = scheduler._bind
    hanging = []
    has_recovered = asyncio.Event()

    async def slow_bind(pod, result):
        if pod.key.namespace == "default":
            hanging.append(pod.key)
            await has_recovered.wait()
        await bind(pod, result)

    def bound():
        return [pod.metadata.namespace for pod in informers.of(PODS) if pod.spec.node_name]

    monkeypatch.setattr(scheduler, "_bind", slow_bind)
    async with running(informers.run()), running(scheduler.run()):
        await until(lambda: bound() == ["kube-public"])
        assert len(hanging) == 2
        has_recovered.set()
        await until(lambda: len(bound()) == 7)
