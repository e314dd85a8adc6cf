"""Tests the free space that pods see in a real Btrfs image on a small disk."""

import shutil
import subprocess
from unittest.mock import Mock

import pytest

from edgekube.agent.kubelet.local_volumes.disk_images import btrfs
from edgekube.lib.filesystem.files import sync_file_system, write_atomic
from tests.support.disks import fill_disk
from tests.support.kubelet.disk_images import real_images, receive, stream_of

pytestmark = pytest.mark.root

MI = 1 << 20


@pytest.fixture
def disk(simulated_disk):
    return simulated_disk.folder


@pytest.fixture
def images(disk, tmp_path):
    with real_images(tmp_path / "mounts") as images:
        yield images


@pytest.fixture
def root(images, disk):
    return images.create(disk / "image")


def allocate(path, size_bytes):
    subprocess.run(["fallocate", "-l", str(size_bytes), path], check=True)


def free(path):
    return shutil.disk_usage(path).free


def test_free_space_follows_the_disk_in_both_directions(images, root, disk):
    for other_bytes in (120 * MI, 60 * MI, 1, 120 * MI):
        allocate(disk / "other", other_bytes)
        images.match_free_space(root)
        assert free(root / "data") == pytest.approx(free(disk), abs=16 * MI)
        assert max(images.used_bytes(root), images.snapshot_bytes(root)) < 8 * MI
        (disk / "other").unlink()
        sync_file_system(disk)


def test_small_change_of_the_disk_causes_no_write(images, root, disk):
    images.match_free_space(root)
    before = (root / "balloon").stat()
    allocate(disk / "other", 10 * MI)
    images.match_free_space(root)
    assert (root / "balloon").stat() == before


def test_metadata_can_use_the_free_space(images, root, disk):
    allocate(disk / "other", free(disk) - 80 * MI)
    images.match_free_space(root)
    for number in range(4000):
        (root / f"data/{number}").write_bytes(bytes(2000))
    images.snapshot(root / "data", root / "snapshots/1")
    assert free(root) > 20 * MI


def test_trim_returns_written_blocks_that_the_balloon_has_taken(images, root, disk, monkeypatch):
    monkeypatch.setattr(btrfs, "MAX_TRAPPED_BYTES", 8 * MI)
    write_atomic(root / "balloon", bytes(16 * MI))
    images.trim(root)
    assert (disk / "image").stat().st_blocks * 512 < 8 * MI
    assert free(root) == pytest.approx(free(disk), abs=16 * MI)


async def test_former_primary_receives_without_its_balloon(images, root):
    snapshot = root / "snapshots/1"
    images.snapshot(root / "data", snapshot)
    stream = await stream_of(images, snapshot)
    images.delete(snapshot)
    images.match_free_space(root)
    await receive(images, snapshot, stream)
    assert free(root) > 900 * MI


async def test_scrub_is_faster_in_the_balloon(images, root, monkeypatch):
    allocate(root / "balloon", 64 * MI)
    limit = Mock(wraps=btrfs._limit_scrub)
    monkeypatch.setattr(btrfs, "_limit_scrub", limit)
    monkeypatch.setattr(btrfs, "SCRUB_POLL_SECONDS", 0.01)
    # A scrub of this size can end before its progress is first read.
    for _ in range(50):
        await images.scrub(root)
        if len(speeds := {call.args[1] for call in limit.call_args_list}) > 1:
            break
    assert speeds == {8 * MI, 128 * MI}


async def test_scrub_keeps_its_speed_while_the_kernel_pauses_it(tmp_path, monkeypatch):
    limit = Mock()
    monkeypatch.setattr(btrfs, "_limit_scrub", limit)
    monkeypatch.setattr(btrfs, "SCRUB_POLL_SECONDS", 0)
    monkeypatch.setattr(btrfs, "_scrubbed_sectors", Mock(side_effect=[(0, 9), (0, 9), (9, 9), EOFError]))
    with pytest.raises(EOFError):
        await btrfs._pace_scrub(tmp_path)
    assert [call.args[1] for call in limit.call_args_list] == [128 * MI, 8 * MI]


@pytest.mark.parametrize("operation", ["snapshot", "attach"])
def test_full_volume_can_be_copied_and_mounted(images, root, disk, operation):
    images.match_free_space(root)
    allocate(root / "data/large", free(root) - 8 * MI)
    fill_disk(root / "data/file")
    sync_file_system(root)
    if operation == "snapshot":
        images.snapshot(root / "data", root / "snapshots/1")
    else:
        images.attach(disk / "image", disk / "volume")
    write_atomic(root / "data/more", bytes(4 * MI))
