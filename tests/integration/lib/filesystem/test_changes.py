"""Tests the detection of changes on real file systems."""

import mmap
import subprocess

import pytest

from edgekube.lib.filesystem.changes import fingerprint, has_changed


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
