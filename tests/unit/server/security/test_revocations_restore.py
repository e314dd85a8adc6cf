"""Tests of what a restored Node undergoes after each history of later changes."""

import msgspec
import pytest

from edgekube.api.kinds.core_v1 import NODES
from edgekube.config.paths import ServerPaths
from edgekube.server.security.revocations import ReplacedKeys, removed_boards
from edgekube.server.security.shared_revocations import REPLACED_KEYS, merge_records, read_records
from tests.support.fixed_objects import DELETED, FixedObjects, changed
from tests.support.join_objects import KEY, NODE

REJOINED = {"metadata.uid": "second"}


def nodes(changes):
    return [] if changes is None else [msgspec.convert(changed(NODE, changes), NODES.type)]


@pytest.mark.parametrize("restarts", [False, True])
@pytest.mark.parametrize(
    ("history", "is_revoked"),
    [
        ([{}], False),
        ([None], True),
        ([DELETED], True),
        ([None, REJOINED | {KEY: "new"}], True),
        ([None, REJOINED], False),
        ([None, REJOINED, None], True),
    ],
)
async def test_node_is_deleted_again_unless_its_key_has_rejoined(tmp_path, history, is_revoked, restarts):
    revocations = removed_boards(tmp_path)
    for changes in ({}, *history):
        revocations.update(nodes(changes))
        if restarts:
            revocations = removed_boards(tmp_path)
            await revocations.delete_restored(
                FixedObjects(*((NODES, changed(NODE, changes)) for _ in nodes(changes))).client
            )
    restored = FixedObjects((NODES, NODE))
    admitted = await removed_boards(tmp_path).delete_restored(restored.client)
    assert (restored.written, admitted) == ((["delete nodes/pi"], []) if is_revoked else ([], nodes({})))


async def test_node_that_the_owner_revoked_during_a_restore_stays_revoked(tmp_path):
    removed_boards(tmp_path).revoke_at_next_start(["pi"])
    for _ in range(2):
        restored = FixedObjects((NODES, NODE), (NODES, changed(NODE, REJOINED | {"metadata.name": "kept"})))
        await removed_boards(tmp_path).delete_restored(restored.client)
        assert restored.written == ["delete nodes/pi"]
        assert not removed_boards(tmp_path).has_pending_revocations


@pytest.mark.parametrize(("restored_key", "patched"), [("k1", ["k3"]), ("k2", ["k3"]), ("k3", [])])
async def test_node_gets_its_latest_key_back(tmp_path, restored_key, patched):
    cluster = FixedObjects((NODES, NODE))
    keys = ReplacedKeys(tmp_path)
    await keys.replace_restored(cluster.client, nodes({KEY: "k1"}))
    for key in ("k2", "", "k3"):
        keys.update(nodes({KEY: key}))
    await ReplacedKeys(tmp_path).replace_restored(cluster.client, nodes({KEY: restored_key}))
    assert [
        write.body["metadata"]["annotations"]["edgekube.io/node-key"] for write in cluster.writes
    ] == patched


async def test_later_restore_withdraws_the_pending_revocations(tmp_path):
    removed_boards(tmp_path).revoke_at_next_start(["pi"])
    removed_boards(tmp_path).revoke_at_next_start([])
    assert not removed_boards(tmp_path).has_pending_revocations
    restored = FixedObjects((NODES, NODE))
    await removed_boards(tmp_path).delete_restored(restored.client)
    assert not restored.written


@pytest.mark.parametrize(("seen_by_other", "latest"), [(["k1", "k2"], "k1"), (["k1", "k3"], "k3")])
async def test_record_of_another_server_does_not_bring_back_a_replaced_key(tmp_path, seen_by_other, latest):
    own = ServerPaths(tmp_path / "own")
    other = ServerPaths(tmp_path / "other")
    for paths, history in ((own, ["k1", "k2", "k1"]), (other, seen_by_other)):
        keys = ReplacedKeys(paths.broker)
        for key in history:
            keys.update(nodes({KEY: key}))
    merge_records(own.root, read_records(other.root))
    cluster = FixedObjects((NODES, NODE))
    await ReplacedKeys(own.broker).replace_restored(cluster.client, nodes({KEY: "k2"}))
    [write] = cluster.writes
    assert write.body["metadata"]["annotations"] == {"edgekube.io/node-key": latest}


async def test_restored_key_that_could_not_be_replaced_stays_revoked(tmp_path):
    keys = ReplacedKeys(tmp_path)
    for key in ("k1", "k2"):
        keys.update(nodes({KEY: key}))
    # The server starts with the old key if an admission webhook rejects its replacement.
    keys = ReplacedKeys(tmp_path)
    for _ in range(2):
        keys.update(nodes({KEY: "k1"}))
    cluster = FixedObjects((NODES, NODE))
    await ReplacedKeys(tmp_path).replace_restored(cluster.client, nodes({KEY: "k1"}))
    [write] = cluster.writes
    assert write.body["metadata"]["annotations"] == {"edgekube.io/node-key": "k2"}


def test_empty_key_history_of_another_server_is_ignored(tmp_path):
    merge_records(tmp_path, {REPLACED_KEYS: b'{"empty": [], "uid-pi": ["k1", "k2"]}'})
    assert msgspec.json.decode(read_records(tmp_path)[REPLACED_KEYS]) == {"uid-pi": ["k1", "k2"]}
