"""Test the detection of changes on real file systems."""

import mmap
import os
import subprocess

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


@pytest.mark.root
def test_write_to_a_dirty_mapped_page_is_detected(simulated_disk):
    folder = simulated_disk.folder
    (folder / "file").write_bytes(bytes(4096))
    with (folder / "file").open("r+b") as file, mmap.mmap(file.fileno(), 0) as memory:
        memory[0] = 1
        before = fingerprint(folder)
        assert not has_changed(folder, before)
        memory[0] = 2
        assert has_changed(folder, before)


@pytest.mark.extended
@pytest.mark.root
def test_immediate_write_is_detected_on_a_file_system_with_whole_seconds(simulated_disk):
    simulated_disk.unmount()
    subprocess.run(["mkfs.ext4", "-qF", "-I128", simulated_disk.image], check=True, capture_output=True)
    simulated_disk.mount()
    file = simulated_disk.folder / "file"
    for _ in range(2):
        file.write_text("old")
        before = fingerprint(file.parent)
        file.write_text("new")
        assert has_changed(file.parent, before)
