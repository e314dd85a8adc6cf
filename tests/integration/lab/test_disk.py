"""Tests the disk of a simulated machine, with real ext4 on a loop device."""

import subprocess
from pathlib import Path

import pytest

from edgekube.install.firmware.catalog import file_tree
from edgekube.lab import disk as disk_module
from edgekube.lab.disk import Disk

pytestmark = pytest.mark.root


def write_files(disk):
    (disk.folder / "synced").write_text("synced")
    disk.sync()
    (disk.folder / "unsynced").write_text("unsynced")


def contents(disk):
    return {file.read_text() for file in disk.folder.glob("*synced")} - {""}


def test_new_disk_is_sparse_and_private(tmp_path):
    disk = Disk(image=tmp_path / "disk.img", folder=tmp_path / "disk")
    disk.mount()
    try:
        status = disk.image.stat()
    finally:
        disk.delete()
    assert status.st_size == 32 << 30
    assert status.st_blocks * 512 < 8 << 20
    assert status.st_mode & 0o777 == 0o600
    assert not any(tmp_path.iterdir())


def test_unmounting_keeps_unsynced_data(simulated_disk):
    write_files(simulated_disk)
    simulated_disk.unmount()
    simulated_disk.mount()
    assert contents(simulated_disk) == {"synced", "unsynced"}


def test_disk_that_another_mount_namespace_contains_is_mounted_again_without_a_copy(simulated_disk):
    write_files(simulated_disk)
    inode = simulated_disk.image.stat().st_ino
    command = ["unshare", "--mount", "sh", "-c", "echo; exec cat"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as namespace:
        namespace.stdout.readline()
        simulated_disk.shut_down()
        simulated_disk.mount()
    assert contents(simulated_disk) == {"synced"}
    assert simulated_disk.image.stat().st_ino == inode


def test_disk_works_again_although_a_file_from_before_the_shutdown_is_still_open(simulated_disk, monkeypatch):
    monkeypatch.setattr(disk_module, "RELEASE_TIMEOUT_SECONDS", 0)
    write_files(simulated_disk)
    with (simulated_disk.folder / "synced").open():
        simulated_disk.shut_down()
        simulated_disk.mount()
        assert contents(simulated_disk) == {"synced"}
        write_files(simulated_disk)


def test_files_that_were_written_while_the_disk_was_unmounted_are_moved_onto_it(simulated_disk):
    simulated_disk.unmount()
    simulated_disk.folder.mkdir()
    (simulated_disk.folder / "unsynced").write_text("loose")
    simulated_disk.mount()
    simulated_disk.shut_down()
    simulated_disk.mount()
    assert contents(simulated_disk) == {"loose"}


def test_slow_disk_holds_as_little_unwritten_data_as_a_prepared_board(simulated_disk):
    settings = Path("/sys/class/bdi", simulated_disk.device_number())
    if not (disk_module.V1_WRITE_LIMITS.exists() and (settings / "max_bytes").exists()):
        pytest.skip("needs cgroup v1 and Linux 6.2")
    simulated_disk.set_v1_limits(read=0, write=30 << 20)
    before = simulated_disk.traffic()
    (simulated_disk.folder / "large").write_bytes(bytes(60 << 20))
    assert (simulated_disk.traffic() - before).written_bytes > 35 << 20
    simulated_disk.set_v1_limits(read=0, write=0)
    assert [int((settings / name).read_text()) for name in ("strict_limit", "max_ratio")] == [0, 100]


def test_limit_on_dirty_pages_is_that_of_a_prepared_board():
    [sysctls] = file_tree("system/sysctl", {}).values()
    assert f"vm.dirty_bytes = {disk_module.DIRTY_BYTES}\n" in sysctls.decode()
