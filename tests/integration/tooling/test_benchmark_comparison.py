"""Tests how the comparison with Kubernetes counts the memory of a real process."""

import mmap
import os

import pytest

from tests.benchmarks.comparison import counters

MIB = 1 << 20


@pytest.mark.root
def test_memory_counts_a_page_once_however_often_it_is_mapped(tmp_path):
    (tmp_path / "file").write_bytes(b"x" * 16 * MIB)
    before = counters.memory([os.getpid()])
    with (
        (tmp_path / "file").open("rb") as file,
        mmap.mmap(file.fileno(), 0, mmap.MAP_SHARED | mmap.MAP_POPULATE, mmap.PROT_READ),
        mmap.mmap(file.fileno(), 0, mmap.MAP_SHARED | mmap.MAP_POPULATE, mmap.PROT_READ),
    ):
        after = counters.memory([os.getpid()])
    growth = (after.total - after.anonymous) - (before.total - before.anonymous)
    assert growth / MIB == pytest.approx(16, abs=2)
