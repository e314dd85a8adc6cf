"""Tests how controllers treat the objects in a namespace that is being deleted."""

import asyncio

import msgspec
import pytest

from edgekube.api.kinds import apps_v1 as apps
from edgekube.api.kinds import batch_v1 as batch
from edgekube.api.kinds import core_v1 as core
from edgekube.api.resource import Key
from edgekube.server.controllers.namespace_deletion import START_DELAY_SECONDS
from tests.support import waiting
from tests.support.controllers.widgets import create_widget, define_widgets, version
from tests.support.tasks import running

pytestmark = pytest.mark.looptime

POD = {"containers": [{"name": "web", "image": "web:1"}]}


async def create(control_plane, resource, name, spec, **metadata):
    tree = {"metadata": {"name": name, "namespace": "shop", **metadata}, "spec": spec}
    await control_plane.client.create(resource, msgspec.convert(tree, resource.type))


async def test_controllers_do_not_retry_in_a_terminating_namespace(control_plane, caplog):
    client = control_plane.client
    await control_plane.node("n1")
    await create(control_plane, core.NAMESPACES, "shop", {}, namespace="")
    await control_plane.eventually(lambda: control_plane.list(core.SERVICE_ACCOUNTS, namespace="shop"))
    # The workloads are deleted only after all pods, so this pod keeps them in the namespace.
    await create(control_plane, core.PODS, "slow", POD, finalizers=["example.com/hold"])
    for resource in (apps.DEPLOYMENTS, apps.DAEMON_SETS, apps.STATEFUL_SETS, core.REPLICATION_CONTROLLERS):
        labels = {"app": resource.plural}
        selector = labels if resource is core.REPLICATION_CONTROLLERS else {"matchLabels": labels}
        template = {"metadata": {"labels": labels}, "spec": POD}
        await create(control_plane, resource, resource.plural, {"selector": selector, "template": template})
    template = {"spec": {**POD, "restartPolicy": "Never"}}
    await create(control_plane, batch.JOBS, "job", {"template": template})
    await control_plane.quiet()
    assert len(await control_plane.list(core.PODS, namespace="shop")) == 6

    await client.delete(core.NAMESPACES, Key("", "shop"))
    await asyncio.sleep(START_DELAY_SECONDS + 2)
    control_plane.transport.writes.clear()
    await asyncio.sleep(4)
    assert [write for write in control_plane.transport.writes if write[0] == "create"] == []
    assert caplog.messages == []

    async def is_deleted():
        return not await control_plane.list(core.NAMESPACES, fields="metadata.name=shop")

    await client.patch(core.PODS, Key("shop", "slow"), {"metadata": {"finalizers": []}})
    # The fixture started its kubelet before virtual time began, so that one does not wake up.
    async with running(control_plane.kubelet()):
        await waiting.until(is_deleted, interval=0.5)


async def test_custom_resource_keeps_the_fields_that_an_old_version_lacks(control_plane):
    without_spec = version("v1alpha1", storage=False) | {"schema": {"openAPIV3Schema": {"type": "object"}}}
    widgets = await define_widgets(control_plane, without_spec, version("v1"))
    await create(control_plane, core.NAMESPACES, "shop", {}, namespace="")
    await create_widget(control_plane, widgets, "a", namespace="shop", finalizers=["example.com/hold"])
    await control_plane.client.delete(core.NAMESPACES, Key("", "shop"))
    await asyncio.sleep(START_DELAY_SECONDS + 10)
    widget = await control_plane.client.get(widgets, Key("shop", "a"))
    assert widget["metadata"]["deletionTimestamp"]
    assert widget["spec"] == {"size": 1}


async def test_kubectl_has_time_to_delete_the_rest_of_a_file_that_begins_with_a_namespace(control_plane):
    client = control_plane.client
    for _ in range(2):
        await create(control_plane, core.NAMESPACES, "shop", {}, namespace="")
        await create(control_plane, core.SERVICES, "web", {"ports": [{"port": 80}]})
        await client.delete(core.NAMESPACES, Key("", "shop"))
        await asyncio.sleep(2)
        await client.patch(core.NAMESPACES, Key("", "shop"), {"metadata": {"labels": {"changed": "true"}}})
        await asyncio.sleep(2.5)
        await client.delete(core.SERVICES, Key("shop", "web"))
        await asyncio.sleep(2)
        assert not await control_plane.list(core.NAMESPACES, fields="metadata.name=shop")
