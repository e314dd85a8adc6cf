"""Tests that a standby's newest complete copy stays intact, wherever a power cut interrupts the next one."""

import pytest

from edgekube.agent.kubelet.local_volumes.standby.protocol import CopyError
from edgekube.agent.kubelet.local_volumes.standby.store import CopyStore, DiskFull
from tests.support.disk_operations import record_disk_operations, simulate_free_space


@pytest.fixture(autouse=True)
def operations(monkeypatch):
    return record_disk_operations(monkeypatch)


def store_with(folder, *names):
    for name in names:
        (folder / "copies" / name).mkdir(parents=True)
        (folder / "copies" / name / "rows").write_text(name)
    return CopyStore(folder)


def test_directory_has_the_name_of_a_complete_copy_only_while_it_is_complete_on_disk(tmp_path, operations):
    store = store_with(tmp_path, "complete-9-epoch-1", "complete-10-epoch-1")
    assert store.begin()
    assert operations == ["rename complete-9-epoch-1 partial", "fsync copies"]
    store.commit(2)
    assert operations[2:] == ["syncfs", "fsync copies", "rename partial complete-11-epoch-2", "fsync copies"]


@pytest.mark.parametrize("others", [(), ("partial", "complete-1-epoch-1")])
def test_only_copy_is_never_reused_and_an_interrupted_one_is_not_trusted(tmp_path, others):
    store = store_with(tmp_path, "complete-2-epoch-1", *others)
    before = store.copies()
    assert (store.begin(), store.copies(), store.partial.is_dir()) == ("", before, True)


def test_promotion_takes_the_newest_complete_copy_and_leaves_no_half_deleted_one(tmp_path, operations):
    store = store_with(tmp_path, "partial")
    with pytest.raises(CopyError, match="no complete standby copy"):
        store.keep_only_newest()
    store_with(tmp_path, "complete-9-epoch-1", "complete-10-epoch-1")
    assert (store.keep_only_newest() / "rows").read_text() == "complete-10-epoch-1"
    assert operations == ["rename complete-9-epoch-1 partial", "fsync copies"]
    assert not store.partial.exists()


def test_copy_is_recognized_only_in_its_epoch_and_while_it_is_unchanged(tmp_path):
    store = store_with(tmp_path, "complete-1-epoch-1", "complete-2-epoch-2")
    before = store.newest_id(2)
    assert store.newest_id(2) == before != ""
    assert store.newest_id(3) == ""
    with pytest.raises(CopyError, match="standby has newer data"):
        store.newest_id(1)
    (store.copies()[-1].path / "rows").write_text("damaged")
    assert store.newest_id(2) != before


@pytest.mark.parametrize("resource", ["f_bavail", "f_favail"])
def test_copies_leave_a_tenth_of_the_space_and_of_the_inodes_free(tmp_path, monkeypatch, resource):
    disk = simulate_free_space(monkeypatch)
    setattr(disk, resource, 100)
    CopyStore(tmp_path).require_space()
    setattr(disk, resource, 99)
    with pytest.raises(DiskFull):
        CopyStore(tmp_path).require_space()


def test_next_copy_is_newer_than_all_others(tmp_path):
    assert (
        store_with(tmp_path, "complete-1-epoch-1", "complete-2-epoch-1").next_copy(1).name
        == "complete-3-epoch-1"
    )
