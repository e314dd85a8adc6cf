"""Tests that the informers of the quota controller and the garbage collector follow custom resources."""

import asyncio

import pytest

from edgekube.api.kinds import core_v1 as core
from edgekube.api.resource import Key
from edgekube.api.types import core_v1, meta_v1
from tests.support.controllers.widgets import DEFINITIONS, WIDGETS, create_widget, define_widgets, version

pytestmark = pytest.mark.looptime

QUOTA = Key("default", "q")
COUNT = "count/widgets.example.com"


@pytest.fixture
def watches(api_transport, monkeypatch):
    """Provide the list of the API versions in which widgets are being watched."""
    running = []
    watch = api_transport.watch

    async def record(call):
        found = [call.resource.version] if call.resource.plural == "widgets" else []
        running.extend(found)
        try:
            async for event in watch(call):
                yield event
        finally:
            for each in found:
                running.remove(each)

    monkeypatch.setattr(api_transport, "watch", record)
    return running


async def create_quota(control_plane):
    meta = meta_v1.ObjectMeta(name=QUOTA.name, namespace=QUOTA.namespace)
    spec = core_v1.ResourceQuotaSpec(hard={COUNT: "5"})
    await control_plane.client.create(core.RESOURCE_QUOTAS, core_v1.ResourceQuota(metadata=meta, spec=spec))


async def wait_for_usage(control_plane, count):
    async def is_counted():
        return (await control_plane.client.get(core.RESOURCE_QUOTAS, QUOTA)).status.used == {COUNT: count}

    await control_plane.eventually(is_counted)


async def test_informers_stop_when_the_definition_is_deleted_and_start_when_it_returns(
    watches, control_plane, caplog
):
    await create_quota(control_plane)
    await wait_for_usage(control_plane, "0")
    for name in ("v1", "v2"):
        await create_widget(control_plane, await define_widgets(control_plane, version(name)), "a")
        await wait_for_usage(control_plane, "1")
        await control_plane.eventually(lambda name=name: watches == [name, name])
        await control_plane.client.delete(DEFINITIONS, WIDGETS)
        await wait_for_usage(control_plane, "0")
        await asyncio.sleep(10)
        assert (watches, caplog.messages) == ([], [])


async def test_informer_stops_when_no_quota_counts_its_resource(watches, control_plane):
    await define_widgets(control_plane, version("v1"))
    await create_quota(control_plane)
    await control_plane.eventually(lambda: watches == ["v1", "v1"])
    await control_plane.client.delete(core.RESOURCE_QUOTAS, QUOTA)
    await control_plane.eventually(lambda: watches == ["v1"])


async def test_quota_and_garbage_collection_continue_when_a_version_is_no_longer_served(
    watches, control_plane
):
    client = control_plane.client
    await define_widgets(control_plane, version("v1"))
    await create_quota(control_plane)
    await control_plane.eventually(lambda: watches == ["v1", "v1"])
    widgets = await define_widgets(control_plane, version("v1", served=False, storage=False), version("v2"))
    meta = meta_v1.ObjectMeta(name="owner", namespace="default")
    owner = await client.create(core.CONFIG_MAPS, core_v1.ConfigMap(metadata=meta))
    reference = {"apiVersion": "v1", "kind": "ConfigMap", "name": "owner", "uid": owner.metadata.uid}
    await create_widget(control_plane, widgets, "a", ownerReferences=[reference])
    await wait_for_usage(control_plane, "1")
    await client.delete(core.CONFIG_MAPS, Key("default", "owner"))
    await wait_for_usage(control_plane, "0")
    assert watches == ["v2", "v2"]
