"""Tests that a reset, restore or migration never overwrites or abandons a cluster's data."""

import json
from unittest.mock import AsyncMock

import pytest

from edgekube.apiserver.store.base import Record, StoreDamaged, StoreError
from edgekube.apiserver.store.sqlite import backup
from edgekube.apiserver.store.sqlite.database_file import locked
from edgekube.config.paths import ServerPaths
from edgekube.server.ha import migration
from edgekube.server.ha.state import MembershipError, MemberState, Phase, load_state, save_state

FOUNDING = MemberState(phase=Phase.FOUNDING, generation=5)


@pytest.fixture
def paths(tmp_path):
    paths = ServerPaths(tmp_path)
    save_state(paths, FOUNDING)
    return paths


@pytest.mark.parametrize(
    ("operation", "changes", "reason"),
    [
        (migration.to_sqlite, {"phase": Phase.MEMBER, "peers": ("192.0.2.2",)}, "more servers"),
        (migration.to_sqlite, {"phase": Phase.MEMBER}, "has no data"),
        (migration.reset, {"phase": Phase.MEMBER}, "has no data"),
        (migration.reset, {"phase": Phase.REMOVED}, "was removed"),
        (migration.reset, {"is_external": True}, "no etcd member"),
        (migration.prepare_restore, {"phase": Phase.REMOVED}, "was removed"),
        (migration.prepare_restore, {"is_external": True}, "--force"),
    ],
)
def test_unsafe_operation_keeps_the_membership(paths, operation, changes, reason):
    operation(paths)
    state = save_state(paths, FOUNDING, **changes)
    with pytest.raises(MembershipError, match=reason):
        operation(paths)
    assert load_state(paths) == state


def test_reset_and_restore_need_a_stopped_server_and_start_a_new_generation(paths):
    with locked(paths.store), pytest.raises(StoreError):
        migration.reset(paths)
    migration.reset(paths)
    assert load_state(paths).generation == 6
    assert json.loads(migration.prepare_restore(paths))["generation"] == 7


def test_etcd_data_is_kept_after_the_move_to_sqlite(paths):
    (paths.etcd / "member/wal").mkdir(parents=True)
    (paths.etcd / "member/wal/0.wal").touch()
    migration.to_sqlite(paths)
    assert list(paths.root.rglob("*.wal")) == [paths.root / "etcd.old/member/wal/0.wal"]


async def test_import_needs_the_database_and_an_empty_etcd_and_keeps_a_copy(paths):
    store = AsyncMock()
    store.count.side_effect = [0, 1, 0]
    paths.broker.mkdir()
    (paths.broker / "boards.json").touch()
    with pytest.raises(StoreDamaged, match="is missing"):
        await migration.import_embedded_store(paths, FOUNDING, store=store)
    backup.write_new(paths.store, [Record("/a/b", b"value", 2, 2)], 2)
    with pytest.raises(MembershipError, match="already holds"):
        await migration.import_embedded_store(paths, FOUNDING, store=store)
    await migration.import_embedded_store(paths, FOUNDING, store=store)
    store.load.assert_awaited_once()
    assert load_state(paths).phase is Phase.MEMBER
    assert not paths.store.exists()
    assert backup.read(paths.root / "state.db.before-etcd", "/a/b") == b"value"
