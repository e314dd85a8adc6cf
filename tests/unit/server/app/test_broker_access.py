"""Tests that expired certificates, removed users, removed nodes and replaced keys lose their access."""

from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from edgekube.api.edge.board_annotations import KEY_ANNOTATION
from edgekube.api.kinds.core_v1 import NAMESPACES, NODES, SERVICE_ACCOUNTS
from edgekube.api.resource import Key, key_of
from edgekube.api.types import core_v1, meta_v1
from edgekube.client.control.informer import Informers
from edgekube.server.app import broker_access

USERS = "edgekube-users"


async def start(client, folder):
    """Load the access rules like a starting server. Return the controller, informers and broker."""

    def set_boards(boards, *_authorities):
        broker.boards = boards
        return {}

    broker = SimpleNamespace(
        options=SimpleNamespace(directory=folder),
        boards={},
        set_boards=set_boards,
        write_boards=set_boards,
        reload=lambda: None,
    )
    informers = Informers(client)
    access = broker_access.BoardAccess(broker, informers, (), lambda _user: None)
    await access.load(client)
    return access, informers, broker


@pytest.mark.attack("user", "keeps access after being removed")
async def test_snapshot_restore_does_not_bring_back_removed_or_replaced_users(api_client, tmp_path):
    for name in (USERS, "shop"):
        await api_client.create(NAMESPACES, core_v1.Namespace(metadata=meta_v1.ObjectMeta(name=name)))
    kept, replaced, _removed, other = [
        await api_client.create(
            SERVICE_ACCOUNTS,
            core_v1.ServiceAccount(metadata=meta_v1.ObjectMeta(namespace=namespace, name=name)),
        )
        for namespace, name in ((USERS, "kept"), (USERS, "replaced"), (USERS, "removed"), ("shop", "app"))
    ]
    access, informers, _ = await start(api_client, tmp_path)
    users = informers.of(SERVICE_ACCOUNTS, fields=f"metadata.namespace={USERS}")
    users.set(kept)
    users.set(replace(replaced, metadata=replace(replaced.metadata, uid="new")))
    await access.reconcile("users")
    # The store still has all four, as after a restore.
    await start(api_client, tmp_path)
    left = (await api_client.list(SERVICE_ACCOUNTS)).items
    assert {key_of(each) for each in left} == {key_of(kept), key_of(other)}


@pytest.mark.attack("stolen board", "regains access after its node is removed")
@pytest.mark.parametrize("later_keys", [(), ("new",), ("second", "third"), ("", "new"), ("new", "old")])
async def test_snapshot_restore_keeps_the_latest_key_of_a_node(api_client, tmp_path, monkeypatch, later_keys):
    monkeypatch.setattr(broker_access, "RELOAD_SECONDS", 0)
    meta = meta_v1.ObjectMeta(name="pi", annotations={KEY_ANNOTATION: "old"})
    node = await api_client.create(NODES, core_v1.Node(metadata=meta))
    access, informers, _ = await start(api_client, tmp_path)
    for version, key in enumerate(later_keys, start=1000):
        meta = replace(node.metadata, resource_version=str(version), annotations={KEY_ANNOTATION: key})
        informers.of(NODES).set(replace(node, metadata=meta))
        await access.reconcile("")
    # The store still has the old key, as after a restore.
    _, _, broker = await start(api_client, tmp_path)
    latest = ("old", *later_keys)[-1]
    assert broker.boards == {latest: "pi"}
    restored = await api_client.get(NODES, Key("", "pi"))
    assert (restored.metadata.uid, restored.metadata.annotations[KEY_ANNOTATION]) == (
        node.metadata.uid,
        latest,
    )


def joined_node(name, key, *, uid=""):
    meta = meta_v1.ObjectMeta(name=name, uid=uid, annotations={KEY_ANNOTATION: key})
    return core_v1.Node(metadata=meta)


def store_with(*nodes):
    """Return a read-only API client whose only objects are these Nodes."""

    async def list_objects(resource, **_options):
        return SimpleNamespace(items=nodes if resource is NODES else (), quarantined=frozenset())

    return SimpleNamespace(list=list_objects)


@pytest.mark.attack("stolen board", "regains access after its node is removed")
@pytest.mark.parametrize("is_removed_again", [False, True])
@pytest.mark.parametrize("is_first_removal_seen", [False, True])
@pytest.mark.parametrize("restored_index", [0, 1])
async def test_snapshot_restore_does_not_bring_back_a_node_that_rejoined_and_was_removed_again(
    api_client, tmp_path, monkeypatch, restored_index, is_first_removal_seen, is_removed_again
):
    monkeypatch.setattr(broker_access, "RELOAD_SECONDS", 0)
    restored = await api_client.create(NODES, joined_node("pi", "key"))
    other = joined_node("pi", "key", uid="other")
    first, second = (other, restored) if restored_index else (restored, other)
    access, informers, _ = await start(store_with(first), tmp_path)
    if is_first_removal_seen:
        await access.reconcile("")
    informers.of(NODES).set(second)
    await access.reconcile("")
    if is_first_removal_seen:
        # The record must survive a restart of the server.
        access, informers, _ = await start(store_with(second), tmp_path)
        informers.of(NODES).set(second)
    if is_removed_again:
        informers.of(NODES).observe_delete(second)
        await access.reconcile("")
    _, _, broker = await start(api_client, tmp_path)
    assert broker.boards == ({} if is_removed_again else {"key": "pi"})


@pytest.mark.attack("stolen board", "regains access after its node is removed")
async def test_replaced_key_stays_replaced_when_it_joins_as_another_node(api_client, tmp_path, monkeypatch):
    monkeypatch.setattr(broker_access, "RELOAD_SECONDS", 0)
    restored = await api_client.create(NODES, joined_node("pi", "old"))
    access, informers, _ = await start(api_client, tmp_path)
    current = (joined_node("pi", "new", uid=restored.metadata.uid), joined_node("other", "old", uid="other"))
    for node in current:
        informers.of(NODES).set(node)
        await access.reconcile("")
    # An ordinary restart leaves both keys alone.
    _, _, broker = await start(store_with(*current), tmp_path)
    assert broker.boards == {"new": "pi", "old": "other"}
    _, _, broker = await start(api_client, tmp_path)
    assert broker.boards == {"new": "pi"}
