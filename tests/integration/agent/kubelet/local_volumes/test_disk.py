"""Tests the changes to a volume's directories on a real ext4 file system."""

import shutil
from contextlib import suppress
from pathlib import Path

import pytest

from edgekube.agent.kubelet.local_volumes.disk import VolumeDisk
from edgekube.lab.power import cut_power


def new_volume(parent):
    disk = VolumeDisk("pv1", parent / "pv1_default_web")
    disk.begin_install(disk.new_scratch(), 1)
    disk.finish_install(disk.inspect().identity)
    return disk


@pytest.mark.root
def test_directory_that_was_created_again_is_detected_although_ext4_reuses_its_inode(simulated_disk):
    disk = new_volume(simulated_disk.folder)
    assert disk.inspect().holds(1)
    shutil.rmtree(disk.directory)
    disk.directory.mkdir()
    assert not disk.inspect().holds(1)


@pytest.mark.root
@pytest.mark.extended
@pytest.mark.parametrize("renames", [0, 1, 2])
def test_replacement_keeps_both_versions_after_a_power_cut(simulated_disk, monkeypatch, renames):
    disk = new_volume(simulated_disk.folder)
    (disk.directory / "rows").write_text("old")
    scratch = disk.new_scratch()
    (scratch / "rows").write_text("new")
    disk.begin_install(scratch, 2)
    remaining = iter(range(renames))

    def rename(source, target):
        next(remaining)
        source.replace(target)

    with monkeypatch.context() as patch, suppress(StopIteration):
        patch.setattr(Path, "rename", rename)
        patch.setattr(disk, "adopt", lambda _epoch: None)
        disk.finish_install(disk.inspect().identity)
    cut_power(simulated_disk, list)
    disk.finish_install(disk.inspect().identity)
    assert disk.inspect().holds(2)
    assert (disk.directory / "rows").read_text() == "new"
    assert (disk.private_dir / "set-aside/1/rows").read_text() == "old"
