"""Test how both nodes determine the files whose contents rsync must compare."""

import os
import shutil
from unittest.mock import Mock

import pytest

from edgekube.agent.kubelet.local_volumes.standby import scan
from edgekube.agent.kubelet.local_volumes.standby.protocol import CopyError, Pass
from edgekube.agent.kubelet.local_volumes.standby.scan import HashSet
from tests.support.kubelet.standby import overwrite


@pytest.mark.attack("pod", "chooses file names that make a standby's lookups take quadratic time")
def test_chosen_hashes_are_spread_over_the_buckets():
    values = [number.to_bytes(8) for number in range(2000)]
    hashes = HashSet()
    for value in values:
        hashes.add(value)
    assert all(value in hashes for value in values)
    assert b"a" * 8 not in hashes
    assert max(map(len, hashes._buckets.values())) < 100 * 8


def test_write_that_keeps_size_and_time_invalidates_only_that_file_in_the_copy(tmp_path):
    volume = tmp_path / "volume"
    volume.mkdir()
    for name in ("same", "changed", "linked"):
        (volume / name).write_text("old")
    copy = shutil.copytree(volume, tmp_path / "copy")
    (tmp_path / "second-name").hardlink_to(copy / "linked")
    base, _ = scan.scan(volume, None)
    for name in ("changed", "linked"):
        overwrite(volume / name, b"new")
    scan.invalidate(copy, scan.scan(volume, base)[1])
    looks_current = {
        file.name: file.stat().st_mtime_ns == (volume / file.name).stat().st_mtime_ns
        for file in copy.iterdir()
    }
    assert looks_current == {"same": True, "changed": False}


def test_scan_completes_pending_writes_so_that_later_ones_are_noticed(tmp_path, monkeypatch):
    monkeypatch.setattr(scan, "settle", Mock(wraps=scan.settle))
    (tmp_path / "mapped").touch()
    scan.scan(tmp_path, None)
    assert scan.settle.call_args.args[0].found.name == "mapped"


def test_number_of_files_is_limited(tmp_path, monkeypatch):
    monkeypatch.setattr(scan, "MAX_FILES", 1)
    scan.scan(tmp_path, None)
    (tmp_path / "file").touch()
    with pytest.raises(CopyError, match="more than 1 files"):
        scan.scan(tmp_path, None)


def test_primary_cannot_change_a_file_of_the_standby_through_a_link(tmp_path):
    (tmp_path / "host").touch()
    before = (tmp_path / "host").stat()
    file = tmp_path / "copy/file"
    file.parent.mkdir()
    file.touch()
    _, request = scan.scan(file.parent, None)
    file.unlink()
    file.symlink_to(tmp_path / "host")
    scan.invalidate(file.parent, request)
    assert (tmp_path / "host").stat() == before
    with pytest.raises(CopyError, match="malformed"):
        scan.invalidate(file.parent, Pass(b"", 0, holes=b"x"))


def test_list_of_sparse_files_stays_within_the_limit_of_the_protocol(tmp_path, monkeypatch):
    monkeypatch.setattr(scan, "MAX_SPARSE_FILES", 2)
    for name in "abc":
        with (tmp_path / name).open("w") as file:
            file.truncate(2 << 20)
    assert len(scan.scan(tmp_path, None)[1].holes) == 2 * 16


def test_file_that_has_gained_a_large_hole_is_created_again_to_keep_it_sparse(tmp_path):
    for folder in ("volume", "copy"):
        (tmp_path / folder).mkdir()
        for name in ("sparse", "dense"):
            (tmp_path / folder / name).touch()
    os.truncate(tmp_path / "volume/sparse", 2 << 20)
    (tmp_path / "volume/dense").write_bytes(os.urandom(1 << 20))
    scan.invalidate(tmp_path / "copy", scan.scan(tmp_path / "volume", None)[1])
    assert [each.name for each in (tmp_path / "copy").iterdir()] == ["dense"]


def test_hard_link_needs_no_further_space(tmp_path):
    (tmp_path / "file").write_bytes(os.urandom(8192))
    before = scan.scan(tmp_path, None)[1].size_bytes
    (tmp_path / "link").hardlink_to(tmp_path / "file")
    assert scan.scan(tmp_path, None)[1].size_bytes == before
