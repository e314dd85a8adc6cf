"""Tests what the fake cannot imitate: forged streams, subvolumes and the space of an image."""

import contextlib
import os
import shutil
import stat
import struct
import subprocess
from contextlib import suppress

import pytest

from edgekube.agent.kubelet.local_volumes.disk import VolumeDisk
from edgekube.agent.kubelet.local_volumes.disk_images import btrfs
from edgekube.agent.kubelet.local_volumes.disk_images.base import DiskImageError
from edgekube.lib.filesystem.files import sync_file_system, write_atomic
from edgekube.lib.filesystem.mounts import unmount_images
from tests.support.disks import fill_disk
from tests.support.kubelet.disk_images import damage_block, real_images, receive, stream_of

pytestmark = pytest.mark.root

# The numbers of commands and attributes in btrfs-progs' "Send stream format".
MKFILE = 3
SYMLINK = 8
INODE = 3
PATH = 15
PATH_LINK = 17
END_BYTES = 10


@pytest.fixture
def images(tmp_path):
    with real_images(tmp_path / "mounts") as images:
        yield images


def command(number, attributes):
    body = b"".join(
        struct.pack("<HH", key, len(text)) + text.encode()
        for key, text in ({INODE: "00000000"} | attributes).items()
    )
    checksum = 0
    for byte in struct.pack("<IHI", len(body), number, 0) + body:
        checksum ^= byte
        for _ in range(8):
            checksum = checksum >> 1 ^ (0x82F63B78 if checksum & 1 else 0)
    return struct.pack("<IHI", len(body), number, checksum) + body


@pytest.mark.attack("stolen board", "plants device files on a standby, or writes outside the copy")
async def test_forged_stream_cannot_reach_the_host(images, tmp_path):
    root = images.create(tmp_path / "image")
    snapshot = root / "snapshots/new"
    os.mknod(root / "data/device", stat.S_IFCHR | 0o666, os.makedev(1, 3))
    images.snapshot(root / "data", snapshot)
    honest = await stream_of(images, snapshot)

    async def forge(*commands):
        images.delete(snapshot)
        await receive(images, snapshot, honest[:-END_BYTES] + b"".join(commands) + honest[-END_BYTES:])

    await forge(command(MKFILE, {PATH: "planted"}))
    assert (snapshot / "planted").exists()
    with pytest.raises(PermissionError):
        (snapshot / "device").read_bytes()
    link = command(SYMLINK, {PATH: "link", PATH_LINK: str(tmp_path)})
    for path in ("link/planted", f"{'../' * 20}{tmp_path}/planted", "../../data/planted"):
        with contextlib.suppress(DiskImageError):
            await forge(link, command(MKFILE, {PATH: path}))
    assert not (tmp_path / "planted").exists()
    assert not (root / "data/planted").exists()

    await forge(command(SYMLINK, {PATH: "../old", PATH_LINK: str(root / "data")}))
    with pytest.raises(DiskImageError, match="no subvolume old"):
        images.snapshot(root / "snapshots/old", root / "promoted", is_writable=True)
    images.delete(root / "snapshots/old")
    assert (root / "data/device").exists()


def test_snapshot_that_would_omit_a_subvolume_is_refused(images, tmp_path):
    root = images.create(tmp_path / "image")
    subprocess.run(["btrfs", "-q", "subvolume", "create", root / "data/nested"], check=True)
    with pytest.raises(DiskImageError, match="'nested' is a Btrfs subvolume"):
        images.snapshot(root / "data", root / "snapshots/1")
    (root / "data/nested").rmdir()
    images.snapshot(root / "data", root / "snapshots/1")


def test_image_returns_its_space_and_grows_with_its_disk(images, tmp_path, monkeypatch):
    image = tmp_path / "image"
    monkeypatch.setattr(btrfs, "_capacity", lambda _image: 1 << 30)
    root = images.create(image)
    write_atomic(root / "data/file", bytes(8 << 20))
    (root / "data/file").unlink()
    sync_file_system(root)
    assert image.stat().st_blocks * 512 > 8 << 20
    images.trim(root)
    assert image.stat().st_blocks * 512 < 4 << 20
    unmount_images(image)
    monkeypatch.setattr(btrfs, "_capacity", lambda _image: 2 << 30)
    assert shutil.disk_usage(images.mount(image)).total == 2 << 30


def test_volume_keeps_its_synced_data_and_works_again_after_a_full_disk(simulated_disk, images, tmp_path):
    disk = VolumeDisk("pv", simulated_disk.folder / "storage/pv", images=lambda: images)
    disk.begin_install(disk.new_scratch(is_protected=True), 1)
    disk.finish_install(disk.inspect().identity)
    disk.mount()
    write_atomic(disk.directory / "synced", b"text")
    (tmp_path / "sub-path").mkdir()
    subprocess.run(["mount", "--bind", disk.directory, tmp_path / "sub-path"], check=True)
    assert not disk.inspect().needs_mount
    fill_disk(simulated_disk.folder / "filler")
    # The writes fail too if the kernel flushes the first ones before the loop has ended.
    with suppress(OSError):
        for number in range(3000):
            (disk.directory / str(number)).write_bytes(bytes(1000))
    with pytest.raises(OSError, match=r"Errno (5|28|30)"):
        sync_file_system(disk.directory)
    assert disk.inspect().needs_mount

    (simulated_disk.folder / "filler").unlink()
    disk.mount()
    assert (disk.directory / "synced").read_text() == "text"
    write_atomic(disk.directory / "later", b"text")
    disk.delete()
    assert not [*disk.directory.parent.iterdir(), *tmp_path.glob("mounts/*")]


def test_missing_program_is_reported_with_the_install_command(images, tmp_path, monkeypatch):
    monkeypatch.setattr(btrfs, "SEARCH_PATH", "/nonexistent")
    with pytest.raises(DiskImageError, match="apt-get install -y btrfs-progs"):
        images.create(tmp_path / "image")


def test_write_that_was_synced_just_before_a_power_cut_counts_as_a_change(images, tmp_path):
    root = images.create(tmp_path / "image")
    (root / "data/file").write_text("old")
    images.snapshot(root / "data", root / "snapshots/1")
    with (root / "data/file").open("ab", buffering=0) as file:
        file.write(b" new")
        os.fsync(file.fileno())
    subprocess.run(["cp", "--sparse=always", tmp_path / "image", tmp_path / "after-power-cut"], check=True)
    images.attach(tmp_path / "after-power-cut", tmp_path / "volume")
    root = images.mount(tmp_path / "after-power-cut")
    assert (root / "data/file").read_text() == "old new"
    assert images.has_changed(root / "data", root / "snapshots/1")


def test_bad_block_in_the_metadata_counts_when_a_pod_reads_it(images, tmp_path):
    image = tmp_path / "image"
    root = images.create(image)
    for number in range(100):
        (root / f"data/{number}").write_text(f"file {number} " * 100)
    unmount_images(image)
    damage_block(image, b"file 50 ")
    assert not images.has_errors(images.mount(image))
    with pytest.raises(OSError, match="Input/output error"):
        (root / "data/50").read_text()
    assert images.has_errors(root)
    unmount_images(image)
    assert not images.has_errors(images.create(tmp_path / "on-the-same-loop-device"))
    assert images.has_errors(images.mount(image))


async def test_clean_scrub_ends_the_damage_that_was_recorded_before_a_restart(images, tmp_path):
    root = images.create(tmp_path / "image")
    os.setxattr(tmp_path / "image", btrfs.DAMAGE_ATTRIBUTE, b"")
    assert images.has_errors(root)
    await images.scrub(root)
    assert not images.has_errors(root)


def test_image_is_released_although_another_pod_has_a_copy_of_its_mounts(images, tmp_path):
    images.create(tmp_path / "image")
    images.attach(tmp_path / "image", tmp_path / "volume")
    for name in ("volume/file", "sub-path"):
        (tmp_path / name).touch()
    subprocess.run(["mount", "--bind", tmp_path / "volume/file", tmp_path / "sub-path"], check=True)
    script = f"for _ in 1 2; do grep -c {tmp_path}/ /proc/self/mountinfo; read _; done"
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen(["unshare", "--mount", "sh", "-c", script], **pipes) as pod:
        assert int(pod.stdout.readline()) >= 3
        unmount_images(tmp_path / "image")
        assert pod.communicate()[0] == b"0\n"
