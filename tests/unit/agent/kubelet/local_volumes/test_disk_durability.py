"""Tests that a change to a volume's directories keeps all data, wherever a power cut interrupts it."""

import shutil

import pytest
from msgspec.structs import replace

from edgekube.agent.kubelet.local_volumes.disk import VolumeDisk
from edgekube.agent.kubelet.local_volumes.standby.store import CopyStore
from tests.support.disk_operations import record_disk_operations

PRIVATE_DIR_SYNCS = ["fsync pv.edgekube", "fsync ssd"]


@pytest.fixture
def disk(tmp_path):
    disk = VolumeDisk("pv", tmp_path / "ssd/pv")
    disk.directory.mkdir(parents=True)
    (disk.directory / "rows").write_text("1")
    disk.adopt(1)
    return disk


@pytest.fixture(autouse=True)
def operations(disk, monkeypatch):
    return record_disk_operations(monkeypatch)


def begin_install(disk, epoch):
    scratch = disk.new_scratch()
    (scratch / "rows").write_text(str(epoch))
    disk.begin_install(scratch, epoch)
    return disk.inspect().identity


def test_new_data_is_synced_and_recorded_before_it_replaces_the_old_data(disk, operations):
    identity = begin_install(disk, 2)
    assert operations == [*PRIVATE_DIR_SYNCS, "syncfs", "fsync incoming", "save volume"]
    operations.clear()
    disk.finish_install(identity)
    assert operations == [
        *("fsync pv.edgekube", "rename pv 1", "fsync set-aside", "fsync ssd"),
        *("rename incoming pv", "fsync ssd", "fsync pv.edgekube"),
        *PRIVATE_DIR_SYNCS,
        "save volume",
    ]


def test_repeated_installation_keeps_every_version_once(disk):
    for epoch in (2, 3):
        identity = begin_install(disk, epoch)
        disk.finish_install(identity)
        disk.finish_install(identity)
    versions = {file.parent.name: file.read_text() for file in disk.directory.parent.rglob("rows")}
    assert versions == {"1": "1", "2": "2", "pv": "3"}
    assert disk.inspect().set_aside_paths == tuple(f"{disk.private_dir}/set-aside/{each}" for each in "12")
    for number in range(3, 22):
        (disk.private_dir / f"set-aside/{number}").mkdir()
    assert disk.inspect().set_aside_paths == (f"{disk.private_dir}/set-aside",)


def test_canceled_installation_gives_the_old_data_its_own_epoch_again(disk):
    disk.cancel_install(begin_install(disk, 2))
    assert disk.inspect().epoch == 1


def test_installation_cannot_be_canceled_after_its_first_rename(disk, tmp_path):
    begin_install(disk, 2)
    assert disk.inspect().can_cancel_install
    disk.directory.rename(tmp_path / "aside")
    assert not disk.inspect().can_cancel_install
    (disk.private_dir / "incoming").rename(disk.directory)
    assert not disk.inspect().can_cancel_install


def test_new_data_does_not_include_the_remains_of_an_earlier_attempt(disk):
    (disk.new_scratch() / "half").touch()
    assert not list(disk.new_scratch().iterdir())


def test_new_location_is_recorded_before_data_is_set_aside(disk, operations):
    disk.set_aside(1, is_handed_over=False)
    assert operations[-4:] == ["save volume", "rename pv 1", "fsync set-aside", "fsync ssd"]
    assert disk.inspect().can_take_back
    shutil.rmtree(disk.private_dir / "set-aside")
    assert not disk.inspect().can_take_back


def test_data_of_another_volume_is_not_used(disk):
    assert disk.inspect().holds(1)
    assert not VolumeDisk("other", disk.directory).inspect().holds(1)


def test_directory_that_the_owner_has_replaced_counts_only_if_it_has_files(disk, tmp_path):
    disk.directory.rename(tmp_path / "away")
    disk.directory.mkdir()
    assert not disk.inspect().holds(1)
    (disk.directory / "rows").touch()
    assert disk.inspect().holds(1)


def test_deletion_is_durable_and_follows_no_link(disk, tmp_path, operations):
    disk.directory.symlink_to(disk.directory.rename(tmp_path / "other"))
    disk.delete()
    assert (list(disk.directory.parent.iterdir()), operations[-1]) == ([], "fsync ssd")
    assert (tmp_path / "other/rows").exists()


def test_data_stays_usable_if_one_identity_file_is_damaged(disk):
    (disk.private_dir / "identity/volume").write_text("damaged")
    assert disk.inspect().holds(1)


def test_handed_over_data_cannot_be_taken_back_after_a_copy_has_replaced_it(disk):
    disk.set_aside(1, is_handed_over=True)
    assert disk.inspect().can_take_back
    store = CopyStore(disk.private_dir)
    store.commit(replace(store.newest(), id="next", epoch=2))
    assert not disk.inspect().can_take_back
