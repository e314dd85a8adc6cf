"""Tests the walks over a pod's files if some of them have a date that a 32-bit time_t cannot hold.

The suite `platforms/armhf` runs these tests with such a time_t. Elsewhere, its errors are simulated.
"""

import errno
import os
import stat
import struct

import pytest

from edgekube.lib.architecture import POINTER_BITS
from edgekube.lib.filesystem import wide_stat
from edgekube.lib.filesystem.beneath import read_beneath, remove_path
from edgekube.lib.filesystem.changes import fingerprint, has_changed
from edgekube.lib.filesystem.disk_usage import disk_usage
from edgekube.lib.libc import check_result, libc

FIELDS = ("mode", "ino", "dev", "nlink", "uid", "gid", "size", "blksize", "blocks", "rdev", "ctime_ns")


def narrow(function):
    def call(*arguments, **options):
        result = function(*arguments, **options)
        if result.st_mtime >= 2**31:
            raise OSError(errno.EOVERFLOW, os.strerror(errno.EOVERFLOW))
        return result

    return call


def postdate(*paths):
    set_times = libc()["__utimensat64" if POINTER_BITS == 32 else "utimensat"]
    times = struct.pack("=4q", 2**32, 0, 2**32, 0)
    for path in paths:
        check_result(set_times(wide_stat.AT_FDCWD, bytes(path), times, wide_stat.AT_SYMLINK_NOFOLLOW))


@pytest.fixture
def volume(tmp_path, monkeypatch):
    root = tmp_path / "volume"
    (root / "folder").mkdir(parents=True)
    (root / "folder/file").write_bytes(b"x" * 8192)
    (root / "link").symlink_to("folder/file")
    postdate(root, *root.rglob("*"))
    for name in ("stat", "lstat", "fstat"):
        monkeypatch.setattr(os, name, narrow(getattr(os, name)))
    for name in ("supports_fd", "supports_dir_fd", "supports_follow_symlinks"):
        monkeypatch.setattr(os, name, {*getattr(os, name), os.stat})
    with pytest.raises(OSError, match="too large"):
        root.stat()
    monkeypatch.setattr(wide_stat, "POINTER_BITS", 32)
    wide_stat.install()
    return root


def test_late_files_are_measured(volume):
    usage = disk_usage(volume)
    assert usage.inodes == 3
    assert usage.size >= 8192


def test_change_of_a_late_file_is_detected(volume):
    before = fingerprint(volume)
    assert not has_changed(volume, before)
    (volume / "folder/file").write_bytes(b"y" * 8192)
    postdate(volume / "folder/file")
    assert has_changed(volume, before)


def test_late_files_are_read_and_removed(volume):
    assert read_beneath(volume, "link", limit=1) == b"x"
    remove_path(volume / "folder")
    remove_path(volume)
    assert not volume.exists()


def test_late_link_is_followed_only_on_request(volume):
    link = volume / "link"
    assert stat.S_ISLNK(link.lstat().st_mode)
    assert stat.S_ISLNK(os.lstat(link).st_mode)
    assert (link.stat().st_size, link.stat().st_mtime) == (8192, 2**31 - 1)


@pytest.mark.usefixtures("volume")
def test_rmtree_still_finds_the_features_that_protect_it_from_symbolic_links():
    assert os.stat in os.supports_dir_fd & os.supports_follow_symlinks & os.supports_fd


@pytest.mark.parametrize("path", ["/dev/null", __file__])
def test_statx_returns_the_same_as_stat(path):
    expected = os.lstat(path)
    found = wide_stat.statx(path, follow_symlinks=False)
    for name in (*FIELDS, "mtime_ns"):
        assert getattr(found, f"st_{name}") == getattr(expected, f"st_{name}"), name
