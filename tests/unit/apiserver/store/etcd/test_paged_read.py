"""Tests that a read of many pages keeps only the records that it needs, and detects missing ones."""

import tracemalloc

import pytest

from edgekube.apiserver.store.base import Record, StoreEvent
from edgekube.apiserver.store.etcd.paged_read import PagedRead


def test_memory_of_a_read_does_not_grow_with_the_number_of_writes():
    read = PagedRead(10, "/a/", after="/a/b")
    original = Record("/a/c", b"old", 5, 5)
    previous = original
    tracemalloc.start()
    try:
        for revision in range(11, 211):
            record = Record("/a/c", bytes(100_000), revision, 5)
            read.observe([StoreEvent(record, previous)])
            previous = record
            for key, created in ((f"/a/a{revision}", 5), (f"/b/{revision}", 5), (f"/a/d{revision}", 11)):
                deleted = Record(key, bytes(100_000), created, created)
                read.observe([StoreEvent(Record(key, b"", revision, created), deleted, deleted=True)])
        peak = tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()
    assert peak < 1_000_000
    assert read.advance([previous], more=False) == [original]


@pytest.mark.parametrize(
    ("created", "deleted", "is_missed"), [(5, False, True), (0, True, True), (11, False, False)]
)
def test_change_of_an_original_key_without_its_previous_value_counts_as_missed(created, deleted, is_missed):
    read = PagedRead(10, "/a/", after="")
    read.observe([StoreEvent(Record("/a/b", b"", 11, created), None, deleted)])
    assert read.has_missed_changes == is_missed
