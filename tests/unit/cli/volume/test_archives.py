"""Tests that a truncated archive is noticed, and that a node's archive cannot harm the user's computer."""

import tarfile
from contextlib import nullcontext

import pytest

from edgekube.cli.volume.archives import copy_archive, unpack
from edgekube.cli.volume.requests import VolumeError
from tests.support.tar_members import archive_of, escaping_archives, member, symlink


def test_archive_must_have_its_end_marker():
    data = archive_of(member("zeros", size=1024), member("last"))
    copy = bytearray()
    copy_archive(iter([data]), copy.extend)
    assert copy == data
    for size in (0, 100, 1024, 1536, 1600, 2048):
        with pytest.raises(VolumeError, match="not a complete tar archive"):
            copy_archive(iter([data[:size]]), copy.extend)


def test_nothing_is_written_outside_the_directory(tmp_path):
    (outside := tmp_path / "outside").mkdir()
    (outside / "secret").touch()
    for number, data in enumerate([*escaping_archives(outside), archive_of(member(outside / "new"))]):
        with pytest.raises((VolumeError, FileExistsError)):
            unpack(iter([data]), tmp_path / str(number))
    assert [(each.name, each.stat().st_nlink) for each in outside.iterdir()] == [("secret", 1)]


def test_files_and_links_are_unpacked_without_devices_and_setuid_bits(tmp_path):
    data = archive_of(
        member("a/run", mode=0o6745), symlink("link", "a/run"), member("disk", type=tarfile.BLKTYPE)
    )
    unpack(iter([data]), tmp_path / "new")
    assert (tmp_path / "new/link").stat().st_mode == 0o100745
    assert not (tmp_path / "new/disk").exists()


def test_endless_header_is_rejected_but_a_large_file_is_not():
    for kind in (tarfile.REGTYPE, tarfile.GNUTYPE_LONGNAME):
        blocks = iter([member("a", size=8 << 20, type=kind).tobuf(), *[bytes(1 << 15)] * 257])
        with nullcontext() if kind == tarfile.REGTYPE else pytest.raises(VolumeError, match="too large"):
            copy_archive(blocks, len)


def test_only_directories_and_links_are_kept_in_memory_up_to_a_limit(tmp_path, monkeypatch):
    monkeypatch.setattr("edgekube.cli.volume.archives.MAX_DEFERRED_BYTES", 2000)
    unpack(iter([archive_of(*map(member, range(9)))]), tmp_path / "files")
    with pytest.raises(VolumeError, match="too many"):
        unpack(iter([archive_of(*(symlink(name, "a") for name in range(9)))]), tmp_path / "links")


def test_links_that_could_leave_the_directory_are_skipped_with_a_warning(tmp_path, capsys):
    links = {"a/top": "..", "a/absolute": "/etc", "a/up": "../..", "a/chain": "top/.."}
    unpack(iter([archive_of(*(symlink(*each) for each in links.items()))]), tmp_path / "new")
    assert [each.name for each in (tmp_path / "new/a").iterdir()] == ["top"]
    assert capsys.readouterr().err.count("may point outside") == 3


def test_file_that_would_fill_the_disk_is_refused(tmp_path):
    with pytest.raises(VolumeError, match="would fill the disk"):
        unpack(iter([member("a", size=1 << 60).tobuf(), bytes(1 << 15)]), tmp_path / "new")


def test_archive_may_be_larger_than_a_sequence_of_the_platform(monkeypatch):
    """On a 32-bit system, sys.maxsize is only 2 GiB."""
    data = archive_of(member("file"))
    copied = []
    with monkeypatch.context() as patch:
        patch.setattr("sys.maxsize", 1)
        copy_archive(iter([data, bytes(512)]), copied.append)
    assert b"".join(copied) == data + bytes(512)
