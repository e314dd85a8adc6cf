"""Tests the API server with the unmodified kr8s client library."""

import asyncio
from contextlib import aclosing

import pytest

from tests.support.client_fixtures import IGNORE_KR8S_WARNINGS

kr8s = pytest.importorskip("kr8s")
from kr8s.asyncio import objects  # noqa: E402 - must follow importorskip

pytestmark = IGNORE_KR8S_WARNINGS

DEPLOYMENT = {
    "apiVersion": "apps/v1",
    "kind": "Deployment",
    "metadata": {"name": "web", "namespace": "default"},
    "spec": {
        "replicas": 1,
        "selector": {"matchLabels": {"app": "web"}},
        "template": {
            "metadata": {"labels": {"app": "web"}},
            "spec": {"containers": [{"name": "c", "image": "localhost/x:1"}]},
        },
    },
}


@pytest.fixture
async def api(cluster):
    client = await kr8s.asyncio.api(kubeconfig=str(cluster.config))
    yield client
    if client._session is not None:
        await client._session.aclose()


async def config_map(api, name, **data):
    metadata = {"name": name, "namespace": "default", "labels": {"of": "test"}}
    return await objects.ConfigMap({"metadata": metadata, "data": data}, api=api)


async def names(found):
    return [item.name async for item in found]


async def test_kr8s_can_create_read_patch_list_and_delete_config_maps(api):
    a = await config_map(api, "a", x="1")
    await a.create()
    assert await a.exists()
    await a.patch({"data": {"y": "2"}})
    assert dict(a.data) == {"x": "1", "y": "2"}
    await a.patch([{"op": "remove", "path": "/data/x"}], type="json")
    await a.refresh()
    assert dict(a.data) == {"y": "2"}
    await a.label({"more": "yes"})
    await a.annotate({"note": "n"})
    assert a.labels["more"] == "yes"
    await (await config_map(api, "b")).create()
    assert await names(api.get("configmaps", namespace="default", label_selector={"of": "test"})) == [
        "a",
        "b",
    ]
    assert await names(api.get("configmaps", namespace="default", field_selector="metadata.name=b")) == ["b"]
    await a.delete()
    assert not await a.exists()
    with pytest.raises(kr8s.NotFoundError):
        await a.refresh()


async def test_kr8s_watch_receives_added_modified_and_deleted_events(api):
    item = await config_map(api, "w")
    await item.create()
    seen = []
    # Without `aclosing`, `break` would leave the watch's socket open until garbage collection.
    async with asyncio.timeout(20), aclosing(api.watch("configmaps", namespace="default")) as watch:
        async for event, found in watch:
            seen.append((event, found.name))
            if event == "ADDED":
                await item.patch({"data": {"a": "b"}})
            elif event == "MODIFIED":
                await item.delete()
            else:
                break
    assert seen == [("ADDED", "w"), ("MODIFIED", "w"), ("DELETED", "w")]


async def test_kr8s_can_create_scale_and_delete_a_deployment(controlled_cluster, api):
    web = await objects.Deployment(DEPLOYMENT, api=api)
    await web.create()
    await web.wait("condition=Available", timeout=20)
    await web.scale(2)

    async def scaled():
        return len(await web.pods()) == 2

    await controlled_cluster.eventually(scaled)
    await web.delete(propagation_policy="Foreground")

    async def gone():
        return not await names(api.get("pods", namespace="default"))

    await controlled_cluster.eventually(gone)


async def test_kr8s_can_use_a_dynamically_defined_kind_and_api_discovery(api):
    policy_class = objects.new_class(
        "NetworkPolicy", version="networking.k8s.io/v1", plural="networkpolicies", asyncio=True
    )
    policy = await policy_class(
        {"metadata": {"name": "p", "namespace": "default"}, "spec": {"podSelector": {}}}, api=api
    )
    await policy.create()
    assert await names(api.get(policy_class, namespace="default")) == ["p"]
    kinds = {resource["kind"] for resource in await api.api_resources()}
    assert {"Deployment", "Pod", "CronJob", "Ingress"} <= kinds
    assert (await api.version())["major"] == "1"
