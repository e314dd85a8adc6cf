"""Tests that one namespace cannot fill the store, and that the apps of a full namespace keep working."""

import asyncio

import pytest

from edgekube.apiserver.registry.namespace_size import plan_limit
from edgekube.apiserver.server import ApiServer, ApiServerConfig
from tests.support.apiserver.api import ADMIN, JOE, Api, running

pytestmark = pytest.mark.attack("user", "fills the store and its snapshots with large objects")
DEFAULT = "/api/v1/namespaces/default"
MAPS = f"{DEFAULT}/configmaps"
SETTING = "edgekube.io/max-stored-bytes"
OWNER = {"apiVersion": "v1", "kind": "Pod", "name": "a", "uid": "1"}


def config_map(name, size=0, **meta):
    return {"metadata": {"name": name, **meta}, "data": {"a": "x" * size}}


async def set_limit(api, size, path=DEFAULT):
    await api.patch(path, {"metadata": {"annotations": {SETTING: size}}})
    await api.get(path)


def problems(server):
    return list(server.services.registry.sizes.problems())


@pytest.mark.parametrize(
    ("annotations", "nodes", "memory", "mebibytes"),
    [({}, 1000, 8192, 628), ({}, 4, 512, 64), ({SETTING: "1Gi"}, 4, 512, 1024)],
)
def test_limit_depends_on_the_fleet_and_the_memory_unless_it_is_set(annotations, nodes, memory, mebibytes):
    assert plan_limit(annotations, nodes, memory_bytes=memory << 20) == mebibytes << 20


async def test_invalid_limit_is_refused(api):
    for text in ("64MB", "", "-1", "100m"):
        meta = {"annotations": {SETTING: text}}
        for status in (
            await api.post("/api/v1/namespaces", {"metadata": {"name": "new", **meta}}, code=422),
            await api.patch(DEFAULT, {"metadata": meta}, code=422),
            await api.patch(f"{DEFAULT}/status", {"metadata": meta}, code=422),
        ):
            assert f"metadata.annotations[{SETTING}]" in status["message"]
            assert "such as 256Mi" in status["message"]
    await set_limit(api, "64Mi")


async def test_more_urgent_writes_are_refused_later(store, schemas):
    async with running(ApiServer(store, schemas, ApiServerConfig(trusted=frozenset({"joe"})))) as server:
        api = Api(server)
        await api.post(MAPS, config_map("big", 100_000))
        writes = [
            ("POST", "", config_map("plain"), JOE),
            ("POST", "", config_map("release", 80_000, labels={"owner": "helm"}), JOE),
            ("PUT", "/big", config_map("big", 180_000), JOE),
            ("POST", "", config_map("of-operator", ownerReferences=[OWNER]), JOE),
            ("POST", "", config_map("of-controller"), ADMIN),
            ("PUT", "/big", config_map("big", 100_001), JOE),
            ("PUT", "/big", config_map("big", 90_000), JOE),
        ]
        for limit, refused in (("200k", 1), ("160k", 3), ("132k", 5), ("100k", 6), ("260k", 0)):
            await set_limit(api, limit)
            codes = [
                (await api.send(method, f"{MAPS}{name}?dryRun=All", body, user=user)).code
                for method, name, body, user in writes
            ]
            assert codes == [403] * refused + [201, 201, 200, 201, 201, 200, 200][refused:]
            assert bool(problems(server)) == bool(refused)


async def test_full_namespace_accepts_status_and_cleanup_and_then_recovers(api, account, pod):
    await api.post(f"{DEFAULT}/pods", pod("a"))
    await api.post(MAPS, config_map("big", 100_000, finalizers=["a.io/a", "a.io/b"]))
    await set_limit(api, "100k")
    command = f"kubectl annotate --overwrite namespace default {SETTING}=2Mi"
    assert command in (await api.post(f"{DEFAULT}/pods", pod("b"), code=403))["message"]
    assert [each.command for each in problems(api.server)] == [command]
    await api.post("/api/v1/namespaces/kube-public/configmaps", config_map("other"))
    await api.patch(f"{DEFAULT}/pods/a/status", {"status": {"message": "longer"}})
    event = {"metadata": {"name": "e"}, "involvedObject": {"namespace": "default"}, "message": "x" * 50_000}
    await api.post(f"{DEFAULT}/events", event)
    await api.delete(f"{MAPS}/big")
    for finalizers in (["a.io/a"], None):
        await api.patch(f"{MAPS}/big?fieldManager=other", {"metadata": {"finalizers": finalizers}})
    await api.get(MAPS)
    await api.post(f"{DEFAULT}/pods", pod("b"))
    assert not problems(api.server)


@pytest.mark.parametrize(("namespace", "accepted"), [("default", 3), ("kube-system", 8)])
async def test_limit_holds_for_concurrent_writes_and_after_a_restart(
    api, store, schemas, monkeypatch, namespace, accepted
):
    path = f"/api/v1/namespaces/{namespace}"
    await set_limit(api, "200k", path)
    put = store.put

    async def slow_put(*arguments, **options):
        await asyncio.sleep(0.01)
        return await put(*arguments, **options)

    monkeypatch.setattr(store, "put", slow_put)
    writes = (api.send("POST", f"{path}/configmaps", config_map(name, 50_000)) for name in "abcdefgh")
    assert [each.code for each in await asyncio.gather(*writes)].count(201) == accepted
    async with running(ApiServer(store, schemas, ApiServerConfig())) as restarted:
        assert bool(problems(restarted)) == (namespace == "default")


async def test_write_counts_before_the_watch_cache_has_it(api, store, monkeypatch):
    await set_limit(api, "60k")
    put = store.put
    seen = []

    async def observed_put(*arguments, **options):
        # This callback runs after the write has returned, but before the watch cache wakes up.
        asyncio.get_running_loop().call_soon(lambda: seen.extend(problems(api.server)))
        return await put(*arguments, **options)

    monkeypatch.setattr(store, "put", observed_put)
    await api.post(MAPS, config_map("big", 30_000))
    await api.get(f"{MAPS}/big")
    assert seen
