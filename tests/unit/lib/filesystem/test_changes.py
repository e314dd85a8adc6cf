"""Tests the detection of changes in a directory."""

import os

import pytest

from edgekube.lib.filesystem.changes import fingerprint, has_changed


def overwrite_and_restore_time(file):
    before = file.stat()
    file.write_text("new")
    os.utime(file, ns=(before.st_atime_ns, before.st_mtime_ns))


@pytest.mark.parametrize(
    "change",
    [
        overwrite_and_restore_time,
        lambda file: file.unlink(),
        lambda file: file.chmod(0o600),
        lambda file: file.parent.rename(file.parent.with_name("other")),
        lambda file: file.parent.parent.chmod(0o711),
    ],
)
def test_change_is_detected_and_reading_is_not(tmp_path, change):
    file = tmp_path / "folder/file"
    file.parent.mkdir()
    os.mkfifo(tmp_path / "pipe")
    file.write_text("old")
    before = fingerprint(tmp_path)
    file.read_text()
    assert not has_changed(tmp_path, before)
    change(file)
    assert has_changed(tmp_path, before)
