"""Tests that a snapshot is restored atomically, into the right cluster, and that this can be undone."""

import hashlib
import shutil
from contextlib import closing

import msgspec
import pytest

from edgekube.apiserver.store.base import StoreUnavailable
from edgekube.apiserver.store.sqlite import SqliteStore
from edgekube.apiserver.store.sqlite.revision_file import RevisionFile
from edgekube.cli import session
from edgekube.cli.machine import server_directory as directories
from edgekube.cli.machine.server_directory import server_directory
from edgekube.cli.main import run
from edgekube.cli.parsing import UsageError
from edgekube.config.paths import ServerPaths
from edgekube.lib.filesystem.files import ERASING_SUFFIX
from edgekube.server.snapshots import restore
from edgekube.server.snapshots.archive import SnapshotContent, seal_snapshot


async def fill(store, uid, value):
    meta = {"uid": uid, "creationTimestamp": "2026-12-18T16:49:00Z"}
    if await store.get(restore.KUBE_SYSTEM_KEY) is None:
        await store.put(restore.KUBE_SYSTEM_KEY, msgspec.json.encode({"metadata": meta}), expected=0)
    old = await store.get("/k")
    await store.put("/k", value, expected=old.revision if old else 0)


async def value_in(paths):
    store = SqliteStore(paths.store)
    try:
        return (await store.get("/k")).value, await store.revision()
    finally:
        await store.close()


@pytest.fixture
async def paths(tmp_path):
    """Return the paths of a stopped server, and write two snapshots to `tmp_path`.

    The file `saved` is an older snapshot of this server. The file `foreign` is a snapshot of another cluster.
    """
    found = ServerPaths(tmp_path / "server")
    store = SqliteStore(found.store)
    await fill(store, "ours", b"old")
    await store.snapshot(tmp_path / "saved")
    await fill(store, "ours", b"new")
    await store.close()
    other = SqliteStore(tmp_path / "other.db")
    await fill(other, "theirs", b"foreign")
    await other.snapshot(tmp_path / "foreign")
    await other.close()
    key = b"k" * 32
    found.backup_key.write_text(key.hex())
    for file in (tmp_path / "saved", tmp_path / "foreign"):
        shutil.copy(file, file.with_suffix(".db"))
        file.write_bytes(seal_snapshot(SnapshotContent({}, file.read_bytes()), key))
    return found


def edgekube(paths, action, *args):
    return run(["backup", action, *map(str, args), "--data-dir", str(paths.root)])


async def test_restoring_a_snapshot_and_undoing_the_restore_both_increase_the_store_revision(
    paths, tmp_path, capsys
):
    _, before = await value_in(paths)
    assert edgekube(paths, "restore", tmp_path / "saved") == 0
    output = capsys.readouterr().out
    assert output.startswith(
        f"replacing the state of the cluster in {paths.root} (ours, created 2026-12-18T16:49:00Z)"
    )
    assert "backup undo" in output
    value, restored = await value_in(paths)
    assert value == b"old"
    assert restored > before
    edgekube(paths, "undo")
    value, undone = await value_in(paths)
    assert value == b"new"
    assert undone > restored, "the revision must never decrease"
    edgekube(paths, "undo")
    assert (await value_in(paths))[0] == b"old"


async def test_undo_includes_the_changes_in_the_write_ahead_log_that_a_restore_kept(paths, tmp_path):
    store = SqliteStore(paths.store)
    await fill(store, "ours", b"only in the log")
    crashed = ServerPaths(shutil.copytree(paths.root, tmp_path / "crashed"))
    await store.close()
    # The log of a store that has lost changes is kept as a separate file.
    with closing(RevisionFile(crashed.store)) as revision_file:
        revision_file.write(10**8, sync=True)
    edgekube(crashed, "restore", tmp_path / "saved")
    log = crashed.root / "state.db.before-restore-wal"
    assert log.stat().st_size
    assert (await value_in(crashed))[0] == b"old"
    edgekube(crashed, "undo")
    assert (await value_in(crashed))[0] == b"only in the log"
    assert not log.exists()


def digests(paths):
    return {
        file.name: hashlib.sha256(file.read_bytes()).hexdigest()
        for file in paths.root.iterdir()
        if file.is_file() and not file.name.endswith("-lock")
    }


async def test_snapshot_restore_is_refused_while_the_server_is_running(paths, tmp_path):
    shutil.copy(tmp_path / "saved.db", restore.pre_restore_file(paths))
    store = SqliteStore(paths.store)
    try:
        before = digests(paths)
        for args in (("restore", tmp_path / "saved"), ("restore", tmp_path / "saved", "--force"), ("undo",)):
            with pytest.raises(StoreUnavailable, match="in use"):
                edgekube(paths, *args)
        assert digests(paths) == before
    finally:
        await store.close()


async def test_restoring_a_snapshot_of_another_cluster_requires_force(paths, tmp_path):
    before = digests(paths)
    with pytest.raises(restore.RestoreError, match=r"snapshot of one cluster \(theirs.*--force"):
        edgekube(paths, "restore", tmp_path / "foreign")
    assert digests(paths) == before
    edgekube(paths, "restore", tmp_path / "foreign", "--force")
    assert (await value_in(paths))[0] == b"foreign"


async def test_restoring_an_invalid_or_missing_snapshot_changes_nothing(paths, tmp_path):
    before = digests(paths)
    (tmp_path / "text").write_text("no database, but longer than a header of SQLite's is" * 9)
    for file in ("text", "missing"):
        with pytest.raises(restore.RestoreError, match=file):
            edgekube(paths, "restore", tmp_path / file)
    assert digests(paths) == before


async def test_plain_database_is_never_restored(paths, tmp_path):
    before = digests(paths)
    for flags in ([], ["--force"], [f"--key-file={paths.backup_key}"]):
        with pytest.raises(restore.RestoreError, match="not an encrypted snapshot"):
            edgekube(paths, "restore", tmp_path / "saved.db", *flags)
    assert digests(paths) == before
    assert edgekube(paths, "restore", tmp_path / "saved", *flags) == 0


async def test_snapshot_restore_replaces_a_damaged_database_and_keeps_a_copy(paths, tmp_path):
    paths.store.write_bytes(b"flash died" * 1000)
    edgekube(paths, "restore", tmp_path / "saved")
    assert (await value_in(paths))[0] == b"old"
    assert restore.pre_restore_file(paths).read_bytes().startswith(b"flash died")


def test_snapshot_command_derives_the_server_directory_from_the_kubeconfig(tmp_path, monkeypatch):
    file = tmp_path / "lab" / "server" / "admin.kubeconfig"
    monkeypatch.setenv("KUBECONFIG", str(file))
    assert server_directory(None, "") == file.parent
    monkeypatch.setenv("KUBECONFIG", str(tmp_path / "pis"))
    with pytest.raises(UsageError, match="--data-dir"):
        server_directory(None, "")
    file.parent.mkdir(parents=True)
    assert server_directory(tmp_path / "lab", "") == file.parent
    assert server_directory(file.parent, "") == file.parent


def test_data_directory_of_a_new_machine_is_not_mistaken_for_the_server_directory(tmp_path, monkeypatch):
    default = tmp_path / "edgekube"
    monkeypatch.setattr(session, "LOCAL", default / "server" / "admin.kubeconfig")
    assert server_directory(default, "") == default / "server"
    assert server_directory(default / "server", "") == default / "server"

    other = tmp_path / "other"
    assert server_directory(other, "") == other
    (other / "agent").mkdir(parents=True)
    assert server_directory(other, "") == other / "server"


def test_snapshot_command_needs_no_data_dir_if_the_machine_has_only_one_cluster(tmp_path, monkeypatch):
    local = tmp_path / "edgekube" / "server" / "admin.kubeconfig"
    local.parent.mkdir(parents=True)
    monkeypatch.setattr(session, "LOCAL", local)
    for name in ("RUN", "LABS"):
        monkeypatch.setattr(directories, name, tmp_path / name)
    monkeypatch.delenv("KUBECONFIG", raising=False)
    monkeypatch.setenv("HOME", str(tmp_path))
    merged = tmp_path / ".kube" / "config"
    merged.parent.mkdir()
    merged.touch()
    with pytest.raises(UsageError, match="cannot determine"):
        server_directory(None, "")
    local.touch()
    assert server_directory(None, "") == local.parent
    with pytest.raises(UsageError, match="cannot determine"):
        server_directory(None, str(tmp_path / "pis"))
    (tmp_path / "RUN").mkdir()
    for name in ("edgekube", "second"):
        (tmp_path / "RUN" / f"{name}.json").touch()
    (tmp_path / "LABS" / "mine").mkdir(parents=True)
    with pytest.raises(UsageError, match=r"too: second, the test cluster mine\. Use --data-dir"):
        server_directory(None, "")


def test_snapshot_save_rejects_a_missing_folder_or_a_folder_as_the_target(tmp_path):
    for file, wrong in ((tmp_path / "stick" / "snap", "no folder"), (tmp_path, "is a folder")):
        with pytest.raises(UsageError, match=wrong):
            run(["backup", "export", str(file)])
    assert list(tmp_path.iterdir()) == []


def test_export_replaces_a_file_only_after_confirmation(tmp_path):
    (tmp_path / "old").touch()
    with pytest.raises(UsageError, match=r"will be replaced\. Add --yes"):
        run(["backup", "export", str(tmp_path / "old"), f"--kubeconfig={tmp_path}/none"])


def test_snapshot_is_decrypted_into_a_private_folder(tmp_path):
    paths = ServerPaths(tmp_path / "server")
    key = b"k" * 32
    (tmp_path / "key").write_text(key.hex())
    (tmp_path / "saved").write_bytes(seal_snapshot(SnapshotContent({}, b"state"), key))
    with restore.decrypt_snapshot(paths, tmp_path / "saved", key_file=tmp_path / "key"):
        assert paths.root.stat().st_mode & 0o777 == 0o700


def test_empty_snapshot_has_an_encryption_key_only_if_the_server_has_none(tmp_path):
    paths = ServerPaths(tmp_path / "server")
    with restore.empty_snapshot(paths) as empty:
        assert empty.keys
        restore.restore_snapshot(paths, empty, revoked=restore.Admitted())
    with restore.empty_snapshot(paths) as empty:
        assert not empty.keys


def test_folder_is_synced_before_and_after_the_journal_is_renamed(tmp_path, monkeypatch):
    paths = ServerPaths(tmp_path)
    synced = []
    monkeypatch.setattr(restore, "sync_folder", lambda folder: synced.append(set(folder.glob("restore.*"))))
    with restore.empty_snapshot(paths) as empty:
        restore.restore_snapshot(paths, empty, revoked=restore.Admitted())
    assert synced[:2] == [{tmp_path / "restore.planned"}, {tmp_path / "restore.started"}]
    # Otherwise, a power cut could leave a half-erased journal under its valid name.
    assert synced[2:] == [{tmp_path / f"restore.started{ERASING_SUFFIX}"}]


def test_restore_removes_the_leftovers_of_an_earlier_one(tmp_path):
    paths = ServerPaths(tmp_path)
    leftovers = [tmp_path / ".restore.planned.1", tmp_path / f"{restore.pre_restore_file(paths).name}-wal"]
    with restore.empty_snapshot(paths) as empty:
        for file in leftovers:
            file.write_bytes(b"secret")
        restore.restore_snapshot(paths, empty, revoked=restore.Admitted())
    assert not any(file.exists() for file in leftovers)
