"""Tests of the files that a restore takes from a snapshot, and of those that it keeps."""

import pytest

from edgekube.api.kinds.core_v1 import NODES, SECRETS
from edgekube.api.resource import Key
from edgekube.apiserver.cache.store_keys import path_of
from edgekube.apiserver.store.base import Record, StoreError
from edgekube.apiserver.store.sqlite import backup
from edgekube.apiserver.store.sqlite.database_file import locked
from edgekube.config.paths import ServerPaths
from edgekube.lib.filesystem.checked import DamagedFile, remove_mirrored
from edgekube.lib.problems import ProblemError, Problems
from edgekube.server.security.revocations import removed_boards, spent_tokens
from edgekube.server.security.secrets_encryption import load_keys
from edgekube.server.security.server_files import write_file
from edgekube.server.security.shared_revocations import merge_records
from edgekube.server.snapshots import restore
from edgekube.server.snapshots.archive import SnapshotContent, read_key, seal_snapshot
from edgekube.server.snapshots.recovery import newest_intact, recover_files
from edgekube.server.snapshots.succession import read_record
from tests.support.join_objects import AUTHORITY

OWN_KEY = bytes(32)
OTHER_KEY = bytes(range(32))


@pytest.fixture
def paths(tmp_path):
    (tmp_path / "server").mkdir()
    return ServerPaths(tmp_path / "server")


@pytest.fixture
def state(tmp_path):
    backup.write_new(tmp_path / "snapshot", [], 2)
    return tmp_path / "snapshot"


def test_restore_keeps_existing_keys_and_writes_only_known_files(paths, state):
    restore.restore_snapshot(
        paths, restore.OpenedSnapshot(state, {"own": OWN_KEY}, OWN_KEY), revoked=restore.Admitted()
    )
    files = {"tls/client-ca.crt": AUTHORITY.certificate, "../outside": b"x"}
    snapshot = restore.OpenedSnapshot(state, {"other": OTHER_KEY}, OTHER_KEY, files)
    restore.restore_snapshot(paths, snapshot, revoked=restore.Admitted(["pi"], ["token"]))
    assert (paths.tls / "client-ca.crt").read_bytes() == AUTHORITY.certificate
    assert not (paths.root / "../outside").exists()
    assert load_keys(paths.encryption_config) == {"own": OWN_KEY, "other": OTHER_KEY}
    assert read_key(paths.backup_key) == OWN_KEY
    assert removed_boards(paths.broker).has_pending_revocations
    assert spent_tokens(paths.broker).has_pending_revocations
    assert not list(paths.root.glob("restore*"))


def test_refused_restore_is_not_resumed_and_keeps_the_state_for_an_undo(paths, state):
    restore.pre_restore_file(paths).touch()
    with locked(paths.store):
        with pytest.raises(StoreError):
            restore.check(paths, state, force=True)
        with pytest.raises(StoreError):
            restore.restore_snapshot(paths, restore.OpenedSnapshot(state), revoked=restore.Admitted())
    assert not restore.complete_restore(paths)
    (paths.root / "restore.planned").write_bytes(b"damaged")
    with pytest.raises(DamagedFile):
        restore.complete_restore(paths)
    assert restore.pre_restore_file(paths).exists()


@pytest.mark.parametrize("lacks", ["nothing", "the same CA", "a first run", "applied revocations"])
def test_machine_knows_the_revocations_only_of_a_cluster_that_it_has_run(paths, state, lacks):
    write_file(paths.root, "tls/client-ca.crt", AUTHORITY.certificate)
    if lacks != "a first run":
        write_file(paths.root, "mosquitto/boards.json", b"[{}, []]")
    if lacks == "applied revocations":
        spent_tokens(paths.broker).revoke_at_next_start(["token"])
    files = {"tls/client-ca.crt": b"other" if lacks == "the same CA" else AUTHORITY.certificate}
    snapshot = restore.OpenedSnapshot(state, files=files)
    assert restore.is_new_machine(paths, snapshot) == (lacks != "nothing")
    for original in list(paths.broker.glob("*.*")):
        original.unlink()
    assert restore.is_new_machine(paths, snapshot) == (lacks != "nothing"), "the second copies must suffice"


def test_recovery_uses_the_newest_snapshot_of_this_cluster_and_leaves_no_decrypted_copy(paths, state):
    write_file(paths.root, "tls/server-ca.crt", AUTHORITY.certificate)
    write_file(paths.root, "backup.key", f"{OWN_KEY.hex()}\n".encode())
    paths.snapshots.mkdir()
    for number, authority in enumerate((AUTHORITY.certificate, AUTHORITY.certificate, b"other")):
        content = SnapshotContent({"own": OWN_KEY}, state.read_bytes(), {"tls/server-ca.crt": authority})
        (paths.snapshots / f"snapshot-{number}-20260101T000000Z").write_bytes(seal_snapshot(content, OWN_KEY))
    snapshot, _ = newest_intact(paths)
    assert snapshot.path.name.startswith("snapshot-1-")
    with restore.decrypt_snapshot(paths, snapshot.path) as opened:
        assert opened.state.exists()
    assert not opened.state.exists()


def test_snapshot_is_decrypted_with_the_second_copy_of_the_key_and_refused_without_it(paths, state, tmp_path):
    write_file(paths.root, "backup.key", f"{OWN_KEY.hex()}\n".encode())
    file = tmp_path / "exported"
    file.write_bytes(seal_snapshot(SnapshotContent({"own": OWN_KEY}, state.read_bytes(), {}), OWN_KEY))
    paths.backup_key.unlink()
    with restore.decrypt_snapshot(paths, file) as opened:
        assert opened.state.exists()
    remove_mirrored(paths.backup_key)
    refusal = pytest.raises(restore.RestoreError, match=r"does not exist\. Use --key-file")
    with refusal, restore.decrypt_snapshot(paths, file):
        pass


def test_another_server_can_add_only_revocation_records(paths):
    merge_records(paths.root, dict.fromkeys(("mosquitto/deleted-nodes.json", "admin-token"), b'{"a": "b"}'))
    assert (paths.broker / "deleted-nodes.json").exists()
    assert not paths.admin_token.exists()


def test_each_restore_saves_the_current_state_for_an_undo_and_installs_the_membership(paths, state):
    backup.write_new(paths.store, [Record("/a/b", b"current", 2, 2)], 2)
    backup.write_new(restore.pre_restore_file(paths), [], 2)
    write_file(paths.root, "tls/client-ca.crt", AUTHORITY.certificate)
    member = b'{"phase": "founding", "generation": 6}'
    restore.restore_snapshot(paths, restore.OpenedSnapshot(state), revoked=restore.Admitted(), member=member)
    undo = restore.pre_restore_snapshot(paths)
    assert backup.read(undo.state, "/a/b") == b"current"
    assert undo.files["tls/client-ca.crt"] == AUTHORITY.certificate
    assert paths.member.read_bytes() == member


@pytest.mark.parametrize("trace", ["etcd/member", "state.db", "snapshots/snapshot-1-20260101T000000Z"])
def test_server_with_any_trace_of_a_cluster_never_starts_with_new_keys(paths, trace):
    recover_files(paths, Problems())
    (paths.root / trace).parent.mkdir(exist_ok=True)
    (paths.root / trace).touch()
    with pytest.raises(ProblemError, match="missing or damaged"):
        recover_files(paths, Problems())


def test_only_the_nodes_and_join_tokens_of_a_snapshot_count_as_admitted(state):
    keys = (
        path_of(NODES, Key("", "pi")),
        path_of(SECRETS, Key("kube-system", "bootstrap-token-abcdef")),
        path_of(SECRETS, Key("kube-system", "password")),
    )
    backup.write_new(state, [Record(key, b"{}", 2, 2) for key in keys], 2)
    admitted = restore.admitted_by(restore.OpenedSnapshot(state))
    assert admitted == restore.Admitted(["pi"], ["bootstrap-token-abcdef"])


def test_snapshot_without_keys_creates_no_empty_key_files(paths, state):
    restore.restore_snapshot(paths, restore.OpenedSnapshot(state), revoked=restore.Admitted())
    assert not paths.encryption_config.exists()
    assert not paths.backup_key.exists()


def test_takeover_records_the_replaced_server_and_a_later_restore_keeps_that_record(paths, state):
    snapshot = restore.OpenedSnapshot(state)
    for succession in (b'{"predecessors": ["old"]}', b""):
        restore.restore_snapshot(paths, snapshot, revoked=restore.Admitted(), succession=succession)
        assert read_record(paths).predecessors == ("old",)


def test_restore_holds_the_pushed_images_for_an_undo(paths, state):
    paths.images.mkdir()
    restore.restore_snapshot(paths, restore.OpenedSnapshot(state), revoked=restore.Admitted())
    assert paths.held_images.exists()


def test_restore_on_a_new_machine_never_reuses_the_revision_of_a_deleted_object(paths, state):
    backup.write_new(state, [Record("/a/b", b"old", 2, 2)], 10**12)
    restore.restore_snapshot(paths, restore.OpenedSnapshot(state), revoked=restore.Admitted())
    assert backup.verify(paths.store) > 10**12
