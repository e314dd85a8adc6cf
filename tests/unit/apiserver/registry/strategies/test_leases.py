"""Tests that Lease holders survive a server crash, and that renewals are not written to disk."""

import shutil

import pytest

from edgekube.api.kinds.coordination_v1 import LEASES as LEASE
from edgekube.api.resource import Key
from edgekube.apiserver.cache.store_keys import path_of
from edgekube.apiserver.store.sqlite import open_store

LEASES = "/apis/coordination.k8s.io/v1/namespaces/{}/leases"
ELECTION = LEASES.format("default")
HEARTBEATS = LEASES.format("kube-node-lease")
RENEWED = "2026-01-31T12:00:{:02}.000000Z"


def lease(holder, *, second=0, transitions=0):
    spec = {"holderIdentity": holder, "leaseDurationSeconds": 15, "leaseTransitions": transitions}
    return {"metadata": {"name": "operator"}, "spec": {**spec, "renewTime": RENEWED.format(second)}}


@pytest.fixture
async def crash(make_server, start, tmp_path):
    """Yield a function that starts a server as if the previous one had crashed.

    Each `async with crash()` uses a copy of the database files, which the previous server never closed.
    """
    stores = []

    def restart():
        number = len(stores)
        folder = tmp_path / str(number)
        if number:
            shutil.copytree(tmp_path / str(number - 1), folder)
        else:
            folder.mkdir()
        stores.append(open_store(f"sqlite:///{folder}/db"))
        return start(make_server(stores[-1]))

    yield restart
    for store in stores:
        await store.close()


async def namespaces(api):
    for name in ("default", "kube-node-lease"):
        await api.post("/api/v1/namespaces", {"metadata": {"name": name}})


async def test_lease_keeps_its_holder_after_a_server_crash(crash):
    async with crash() as api:
        await namespaces(api)
        await api.post(ELECTION, lease("a"))
        await api.patch(f"{ELECTION}/operator", {"spec": {"holderIdentity": "b", "leaseTransitions": 1}})
        last = await api.patch(f"{ELECTION}/operator", {"spec": {"renewTime": RENEWED.format(9)}})
        async with crash() as restarted:
            found = await restarted.get(f"{ELECTION}/operator")
            assert (found["spec"]["holderIdentity"], found["spec"]["leaseTransitions"]) == ("b", 1)
            # Some candidates compare renewTime with their own clock, so the Lease must not look expired.
            assert found["spec"]["renewTime"] > last["spec"]["renewTime"]
            await restarted.put(f"{ELECTION}/operator", last, code=409)
            await restarted.delete(f"{ELECTION}/operator")
            async with crash() as third:
                await third.get(f"{ELECTION}/operator", code=404)


async def test_lease_renewals_and_node_heartbeats_are_not_written_to_disk(crash, tmp_path):
    async with crash() as api:
        await namespaces(api)
        created = await api.post(ELECTION, lease("a"))
        await api.post(HEARTBEATS, lease("node"))
        await api.patch(f"{ELECTION}/operator", {"spec": {"renewTime": RENEWED.format(9)}})
        await api.replace(f"{HEARTBEATS}/operator", lease("node", second=9))
        shutil.copytree(tmp_path / "0", tmp_path / "copy")
    written = open_store(f"sqlite:///{tmp_path}/copy/db")
    stored = await written.get(path_of(LEASE, Key("default", "operator")))
    assert str(stored.revision) == created["metadata"]["resourceVersion"]
    assert await written.get(path_of(LEASE, Key("kube-node-lease", "operator"))) is None
    await written.close()
