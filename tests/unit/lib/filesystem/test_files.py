"""Tests how often an atomic write waits for the disk."""

import os
import stat

import pytest

from edgekube.lib.filesystem.files import write_atomic

MIB = 1 << 20


@pytest.mark.parametrize(
    ("size", "expected"), [(0, [0]), (MIB, [MIB]), (2 * MIB + 1, [MIB, 2 * MIB, 2 * MIB + 1])]
)
def test_each_sync_covers_at_most_one_mebibyte(tmp_path, monkeypatch, size, expected):
    synced = []
    monkeypatch.setattr(os, "fsync", lambda file: synced.append(os.fstat(file)))
    data = os.urandom(size)
    write_atomic(tmp_path / "file", data)
    assert [each.st_size for each in synced if stat.S_ISREG(each.st_mode)] == expected
    assert (tmp_path / "file").read_bytes() == data
