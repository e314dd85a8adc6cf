"""Tests that a standby's newest complete copy stays intact, wherever a power cut interrupts the next one."""

import pytest

from edgekube.agent.kubelet.local_volumes.standby.store import Copy, CopyStore
from tests.support.disk_operations import record_disk_operations


@pytest.fixture(autouse=True)
def operations(monkeypatch):
    return record_disk_operations(monkeypatch)


def new_copy(store, name):
    (store.folder / name).mkdir(parents=True)
    return Copy(id=name, epoch=1, location=name)


def test_previous_copy_is_deleted_only_after_the_new_one_is_recorded(tmp_path, operations):
    store = CopyStore(tmp_path / "private")
    store.commit(first := new_copy(store, "first"))
    assert operations == ["fsync copies", "fsync private", "save copy"]
    new_copy(store, "interrupted")
    assert (store.settle(), list(store.folder.iterdir())) == (first, [store.path_of(first)])
    store.commit(second := new_copy(store, "second"))
    assert (store.settle(), list(store.folder.iterdir())) == (second, [store.path_of(second)])


def test_prepared_copy_counts_once_a_sibling_has_committed_it_even_after_its_promotion(tmp_path):
    store = CopyStore(tmp_path / "data")
    sibling = CopyStore(tmp_path / "log")
    for each in (store, sibling):
        each.commit(new_copy(each, "first"))
    store.prepare(new_copy(store, "second"), [tmp_path / "log"])
    assert store.newest().id == "first"
    sibling.commit(new_copy(sibling, "second"))
    sibling.discard()
    assert store.settle().id == "second"
    sibling.commit(new_copy(sibling, "third"))
    assert store.newest().id == "second"


def test_copy_stops_counting_before_its_files_are_deleted(tmp_path, operations):
    store = CopyStore(tmp_path)
    store.commit(new_copy(store, "first"))
    store.discard()
    assert operations[-2].startswith("rename first ")
    assert (operations[-1], store.newest()) == ("fsync copies", None)


def test_copy_survives_a_damaged_record_which_a_reader_does_not_rewrite(tmp_path):
    store = CopyStore(tmp_path)
    store.commit(copy := new_copy(store, "first"))
    record = tmp_path / "identity/copy"
    record.write_text("damaged")
    assert store.newest() == copy
    assert record.read_bytes() == b"damaged", "a repair could overwrite the record that another thread saves"


def test_deleted_copies_are_unmounted_so_that_their_space_is_freed(tmp_path, monkeypatch):
    unmounted = []
    monkeypatch.setattr("edgekube.agent.kubelet.local_volumes.standby.store.unmount_images", unmounted.append)
    store = CopyStore(tmp_path)
    for name in ("first", "second"):
        store.commit(new_copy(store, name))
    store.settle()
    assert unmounted == [store.folder / "first"]
    for step in (store.discard, store.settle, store.discard):
        unmounted.clear()
        step()
        assert (unmounted, store.folder.exists()) == ([store.folder], False)
