"""Tests of concurrent writes to the registry."""

import asyncio

import pytest

from edgekube.apiserver.store.memory import MemoryStore
from edgekube.apiserver.store.sqlite import open_store

MAPS = "/api/v1/namespaces/default/configmaps"
SERVICES = "/api/v1/namespaces/default/services"


async def test_concurrent_read_modify_write_clients_lose_no_update(api, config_map):
    await api.post(MAPS, config_map("a", n="0"))

    async def increment():
        while True:
            seen = await api.get(f"{MAPS}/a")
            await asyncio.sleep(0)
            seen["data"]["n"] = str(int(seen["data"]["n"]) + 1)
            response = await api.send("PUT", f"{MAPS}/a", seen)
            if response.code == 200:
                return
            assert response.code == 409

    await asyncio.gather(*(increment() for _ in range(20)))
    assert (await api.get(f"{MAPS}/a"))["data"]["n"] == "20"


@pytest.mark.parametrize("kind", ["memory", "sqlite"])
async def test_concurrent_patches_of_different_keys_are_all_applied(
    make_server, start, config_map, tmp_path, kind
):
    store = MemoryStore() if kind == "memory" else open_store(f"sqlite:///{tmp_path}/db")
    async with start(make_server(store)) as api:
        await api.post("/api/v1/namespaces", {"metadata": {"name": "default"}})
        await api.post(MAPS, config_map("a"))
        await asyncio.gather(*(api.patch(f"{MAPS}/a", {"data": {f"k{n}": "x"}}) for n in range(5)))
        assert set((await api.get(f"{MAPS}/a"))["data"]) == {"k0", "k1", "k2", "k3", "k4"}
    await store.close()


async def test_only_one_of_several_concurrent_creates_with_the_same_name_succeeds(api, config_map):
    codes = [
        r.code for r in await asyncio.gather(*(api.send("POST", MAPS, config_map("a")) for _ in range(20)))
    ]
    assert sorted(codes) == [201, *[409] * 19]


def service(name, **spec):
    return {"metadata": {"name": name}, "spec": {"ports": [{"port": 80}], **spec}}


async def test_concurrently_created_services_get_unique_cluster_ips(api):
    created = await asyncio.gather(*(api.post(SERVICES, service(f"s{n}")) for n in range(100)))
    addresses = {item["spec"]["clusterIP"] for item in created}
    assert len(addresses) == 100
    assert not addresses & {"10.43.0.1", "10.43.0.10", "10.43.0.0", "10.43.0.255"}


async def test_cluster_ip_allocations_survive_a_server_restart(make_server, start):
    store = MemoryStore()
    async with start(make_server(store)) as api:
        await api.post("/api/v1/namespaces", {"metadata": {"name": "default"}})
        before = {(await api.post(SERVICES, service(f"a{n}")))["spec"]["clusterIP"] for n in range(120)}
    async with start(make_server(store)) as api:
        after = {(await api.post(SERVICES, service(f"b{n}")))["spec"]["clusterIP"] for n in range(120)}
    assert len(before | after) == 240


async def test_full_service_cidr_returns_an_error_until_a_service_is_deleted(api):
    for number in range(252):
        await api.post(SERVICES, service(f"s{number}"))
    status = await api.post(SERVICES, service("more"), code=500)
    assert "range is full" in status["message"]
    released = (await api.get(f"{SERVICES}/s7"))["spec"]["clusterIP"]
    await api.delete(f"{SERVICES}/s7")
    assert (await api.post(SERVICES, service("more")))["spec"]["clusterIP"] == released


async def concurrent_status_codes(change, writers=50):
    """Call `change(number)` concurrently for each writer, and return the set of status codes."""
    return {response.code for response in await asyncio.gather(*(change(n) for n in range(writers)))}


@pytest.mark.parametrize("kind", ["merge-patch+json", "apply-patch+yaml"])
async def test_50_concurrent_patches_succeed_without_client_retries(api, config_map, kind):
    await api.post(MAPS, config_map("a"))

    def patch(number):
        body = {"apiVersion": "v1", "kind": "ConfigMap", "data": {f"k{number}": "x"}}
        query = f"?fieldManager=m{number}" if kind.startswith("apply") else ""
        return api.send("PATCH", f"{MAPS}/a{query}", body, content_type=f"application/{kind}")

    assert await concurrent_status_codes(patch) == {200}
    assert len((await api.get(f"{MAPS}/a"))["data"]) == 50


@pytest.mark.parametrize("subresource", ["scale", "status"])
async def test_50_concurrent_subresource_patches_succeed_without_client_retries(api, subresource):
    controllers = "/api/v1/namespaces/default/replicationcontrollers"
    template = {"metadata": {"labels": {"a": "b"}}, "spec": {"containers": [{"name": "c", "image": "i"}]}}
    spec = {"selector": {"a": "b"}, "template": template}
    await api.post(controllers, {"metadata": {"name": "a"}, "spec": spec})

    def patch(number):
        part = "spec" if subresource == "scale" else "status"
        body = {part: {"replicas": number + 1}}
        return api.send(
            "PATCH", f"{controllers}/a/{subresource}", body, content_type="application/merge-patch+json"
        )

    assert await concurrent_status_codes(patch) == {200}


async def test_patch_with_stale_resource_version_returns_a_conflict(api, config_map):
    old = (await api.post(MAPS, config_map("a")))["metadata"]["resourceVersion"]
    await api.patch(f"{MAPS}/a", {"data": {"b": "c"}})
    await api.patch(f"{MAPS}/a", {"metadata": {"resourceVersion": old}, "data": {"b": "d"}}, code=409)
