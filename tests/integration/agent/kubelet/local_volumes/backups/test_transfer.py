"""Tests backups and restores with the real restic."""

import mmap
import os
import stat

import pytest

from edgekube.agent.kubelet.local_volumes.backups import transfer
from edgekube.agent.kubelet.local_volumes.backups.gateway import BackupError
from edgekube.lib.filesystem.changes import fingerprint
from edgekube.lib.filesystem.mounts import mount_tmpfs, unmount
from tests.support.kubelet.disk_images import real_images

pytestmark = [pytest.mark.root, pytest.mark.extended, pytest.mark.timeout(600)]


@pytest.fixture
def volume(tmp_path):
    (tmp_path / "volume").mkdir()
    return tmp_path / "volume"


@pytest.fixture
def scratch(tmp_path):
    (tmp_path / "scratch").mkdir()
    return tmp_path / "scratch"


async def back_up(repository, volume, *, taken_at=None):
    async def verify():
        pass

    return await transfer.back_up(repository, volume, taken_at=taken_at, verify=verify)


def attributes(root):
    found = {path.relative_to(root): path.lstat() for path in (root, *root.rglob("*"))}
    return {path: (each.st_uid, each.st_gid, each.st_mode, each.st_nlink) for path, each in found.items()}


@pytest.mark.parametrize("is_empty", [True, False])
async def test_restore_keeps_owners_and_modes_including_those_of_the_root(storage, volume, scratch, is_empty):
    if not is_empty:
        (volume / "file").write_text("text")
        os.chown(volume / "file", 70, 71)
        (volume / "file").chmod(0o400)
        (volume / "hard").hardlink_to(volume / "file")
        (volume / "soft").symlink_to("/etc/shadow")
        os.mkfifo(volume / "fifo")
    os.chown(volume, 999, 998)
    volume.chmod(0o2750)
    backup = await back_up(storage.repository(), volume)
    root = await transfer.restore(storage.repository(backup), scratch)
    assert attributes(root) == attributes(volume)
    assert [each["time"][:10] for each in storage.snapshots()] == ["2020-01-01"]


async def test_next_snapshot_includes_a_write_to_a_mapped_file(storage, scratch, tmp_path):
    with real_images(tmp_path / "mounts") as images:
        root = images.create(tmp_path / "image")
        (root / "data/mapped").write_bytes(b"--")
        backup = ""
        with (root / "data/mapped").open("r+b") as file, mmap.mmap(file.fileno(), 0) as mapped:
            for name in "12":
                mapped.write(name.encode())
                images.snapshot(root / "data", root / name)
                backup = await back_up(storage.repository(backup), root / name, taken_at=86400)
    root = await transfer.restore(storage.repository(backup), scratch)
    assert (root / "mapped").read_bytes() == b"12"
    assert storage.snapshots()[0]["time"].startswith("1970-01-02")
    storage.restic("check", "--read-data")


async def test_change_of_a_plain_directory_leaves_no_backup(storage, volume, monkeypatch):
    def fingerprint_and_write(directory):
        before = fingerprint(directory)
        (directory / "new").touch()
        return before

    monkeypatch.setattr(transfer, "fingerprint", fingerprint_and_write)
    with pytest.raises(BackupError, match="changed during the backup"):
        await back_up(storage.repository(), volume)
    assert storage.snapshots() == []


async def test_size_of_a_restore_includes_holes_and_counts_linked_files_once(storage, volume):
    (volume / "sparse").touch()
    os.truncate(volume / "sparse", 5_000_000)
    (volume / "link").hardlink_to(volume / "sparse")
    backup = await back_up(storage.repository(), volume)
    assert await transfer.restored_bytes(storage.repository(backup)) == 5_000_000


async def test_damaged_parent_does_not_prevent_a_backup(storage, volume, scratch):
    (volume / "file").write_text("text")
    parent = await back_up(storage.repository(), volume)
    (storage.folder / "snapshots" / parent).write_bytes(os.urandom(200))
    backup = await back_up(storage.repository(parent), volume)
    root = await transfer.restore(storage.repository(backup), scratch)
    assert (root / "file").read_text() == "text"


async def test_restore_reports_a_wrong_key_a_full_disk_and_damaged_data(storage, volume, scratch):
    (volume / "file").write_bytes(os.urandom(300_000))
    backup = await back_up(storage.repository(), volume)
    with pytest.raises(BackupError, match="wrong password"):
        await transfer.restore(storage.repository(backup, password="wrong"), scratch)

    mount_tmpfs(scratch, size=100_000)
    try:
        with pytest.raises(BackupError, match="no space left"):
            await transfer.restore(storage.repository(backup), scratch)
    finally:
        unmount(scratch)

    pack = max(storage.folder.glob("data/*/*"), key=lambda each: each.stat().st_size)
    with pack.open("r+b") as file:
        file.write(b"damage")
    with pytest.raises(BackupError, match="ciphertext verification failed"):
        await transfer.restore(storage.repository(backup), scratch)


async def test_forged_snapshot_cannot_make_a_host_directory_the_volume(storage, volume, scratch):
    (volume / "data").symlink_to("/etc")
    storage.restic("backup", "data", cwd=volume)
    with pytest.raises(BackupError, match="does not contain the directory /data"):
        await transfer.restore(storage.repository(storage.snapshots()[0]["id"]), scratch)


async def test_device_files_and_sockets_are_not_restored(storage, volume, scratch):
    os.mknod(volume / "device", stat.S_IFCHR | 0o666, os.makedev(1, 3))
    os.mknod(volume / "socket", stat.S_IFSOCK | 0o666)
    (volume / "file").touch()
    backup = await back_up(storage.repository(), volume)
    root = await transfer.restore(storage.repository(backup), scratch)
    assert [each.name for each in root.iterdir()] == ["file"]
