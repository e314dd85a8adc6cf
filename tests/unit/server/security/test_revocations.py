"""Tests that deleted Nodes and join tokens stay revoked after a snapshot is restored."""

from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from edgekube.api.edge.board_annotations import KEY_ANNOTATION
from edgekube.api.kinds.core_v1 import NODES, SECRETS
from edgekube.api.resource import key_of
from edgekube.api.types import core_v1, meta_v1
from edgekube.apiserver.cache.store_keys import path_of
from edgekube.apiserver.store.sqlite import SqliteStore
from edgekube.cli.main import run
from edgekube.cli.parsing import UsageError
from edgekube.config.joining.join_tokens import JoinToken, build_token_secret
from edgekube.config.paths import ServerPaths
from edgekube.server.security.revocations import removed_boards, spent_tokens
from edgekube.server.snapshots.archive import SnapshotContent, seal_snapshot

pytestmark = pytest.mark.attack("stolen board", "regains access after its node is removed")


async def test_nodes_removed_after_a_snapshot_are_deleted_again_after_the_restore_unless_they_rejoined(
    api_client, tmp_path
):
    for name in ("kept", "rejoined", "stolen"):
        meta = meta_v1.ObjectMeta(name=name, annotations={KEY_ANNOTATION: name})
        await api_client.create(NODES, core_v1.Node(metadata=meta))
    before = removed_boards(tmp_path)
    kept, rejoined, _ = await before.delete_restored(api_client)
    before.update([kept])
    before.update([kept, replace(rejoined, metadata=replace(rejoined.metadata, uid="new"))])
    # The store still has all three, as after a restore.
    assert await removed_boards(tmp_path).delete_restored(api_client) == [kept, rejoined]
    assert list((await api_client.list(NODES)).items) == [kept, rejoined]


async def test_snapshot_restore_does_not_revive_deleted_or_used_up_join_tokens(api_client, tmp_path):
    kept, used, _deleted, used_before = [
        await api_client.create(
            SECRETS, build_token_secret(JoinToken.new(""), description="", terms={"uses": "1", "used-by": by})
        )
        for by in ("", "", "", "a")
    ]
    before = spent_tokens(tmp_path)
    await before.delete_restored(api_client)
    before.update([kept, replace(used, data=used_before.data), used_before])
    await spent_tokens(tmp_path).delete_restored(api_client)
    left = (await api_client.list(SECRETS)).items
    assert {each.metadata.uid for each in left} == {kept.metadata.uid, used_before.metadata.uid}


@pytest.mark.parametrize("flags", [(), ("--keep-tokens",)])
async def test_snapshot_restore_on_a_new_machine_revokes_join_tokens_and_the_nodes_that_the_user_lists(
    api_client, tmp_path, capsys, flags
):
    store = SqliteStore(tmp_path / "old")
    paths = ServerPaths(tmp_path / "new")
    nodes = (
        core_v1.Node(metadata=meta_v1.ObjectMeta(name=name, annotations={KEY_ANNOTATION: name}))
        for name in ("kept", "stolen")
    )
    for resource, obj in (
        *((NODES, node) for node in nodes),
        (SECRETS, build_token_secret(JoinToken.new(""), description="")),
    ):
        await store.put(path_of(resource, key_of(await api_client.create(resource, obj))), b"{}", expected=0)
    await store.snapshot(tmp_path / "saved")
    await store.close()
    saved = tmp_path / "saved"
    saved.write_bytes(seal_snapshot(SnapshotContent({}, saved.read_bytes()), bytes(32)))
    (tmp_path / "key").write_text(bytes(32).hex())
    args = ["backup", "restore", str(saved), f"--data-dir={paths.root}", f"--key-file={tmp_path}/key", *flags]
    with pytest.raises(UsageError, match=r"not in the snapshot .*: stlen"):
        run([*args, "--remove-node=stlen"])
    run(args)
    assert "kept, stolen" in capsys.readouterr().out
    run([*args, "--remove-node=stolen"])
    await removed_boards(paths.broker).delete_restored(api_client)
    await spent_tokens(paths.broker).delete_restored(api_client)
    assert [node.metadata.name for node in (await api_client.list(NODES)).items] == ["kept"]
    assert len((await api_client.list(SECRETS)).items) == len(flags)


@pytest.mark.parametrize("is_deleted", [False, True])
@pytest.mark.parametrize("is_quarantined_at_start", [False, True])
@pytest.mark.parametrize("resource", [NODES, SECRETS], ids=["node", "token"])
async def test_quarantined_object_is_revoked_only_when_it_is_deleted(
    api_client, tmp_path, resource, is_quarantined_at_start, is_deleted
):
    if resource is NODES:
        open_records = removed_boards
        obj = core_v1.Node(metadata=meta_v1.ObjectMeta(name="pi", annotations={KEY_ANNOTATION: "key"}))
    else:
        open_records = spent_tokens
        obj = build_token_secret(JoinToken.new(""), description="")
    obj = await api_client.create(resource, obj)
    quarantined = frozenset({key_of(obj)})

    async def list_damaged_store(*_args, **_options):
        return SimpleNamespace(items=(), quarantined=quarantined)

    records = open_records(tmp_path)
    await records.delete_restored(api_client)
    if is_quarantined_at_start:
        records = open_records(tmp_path)
        await records.delete_restored(SimpleNamespace(list=list_damaged_store))
    records.update([], quarantined)
    if is_deleted:
        records.update([])
    # The store still has the readable object, as after a restore.
    assert await open_records(tmp_path).delete_restored(api_client) == ([] if is_deleted else [obj])
