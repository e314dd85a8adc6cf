"""Test that copies with real Btrfs and rsync are exact and consistent."""

import contextlib
import os
import shutil
import socket
import struct
from pathlib import Path

import psutil
import pytest

from edgekube.agent.kubelet.local_volumes.standby.directories import copy_locally
from edgekube.agent.kubelet.local_volumes.standby.protocol import CopyError
from edgekube.agent.kubelet.local_volumes.standby.space import DiskReserve
from edgekube.agent.kubelet.local_volumes.standby.store import CopyStore
from tests.support.kubelet.disk_images import real_images
from tests.support.kubelet.standby import Handle, describe, overwrite

pytestmark = pytest.mark.root

MAPPED_COUNTERS = """
import mmap, os, time
files = [os.open(name, os.O_RDWR | os.O_CREAT) for name in "az"]
for file in files:
    os.ftruncate(file, 8)
counters = [memoryview(mmap.mmap(file, 8)).cast("Q") for file in files]
print()
for number in range(1, 600_000):
    for counter in counters:
        counter[0] = number
    time.sleep(0.0002)
"""
SWAPPED_LINK = """
import ctypes, time
libc = ctypes.CDLL(None)
print()
for _ in range(600_000):
    libc.renameat2(-100, b"folder", -100, b"link", 2)
    time.sleep(0.0005)
"""
NET_BIND_CAPABILITY = struct.pack("<5I", 0x02000001, 1 << 10, 0, 0, 0)
ACL = struct.pack("<I", 2) + b"".join(
    struct.pack("<HHi", tag, 5, 77 if tag == 2 else -1) for tag in (1, 2, 4, 16, 32)
)


async def copy_while_running(pair):
    pair.primary.pods = {"uid": ""}
    await pair.sender.copy()
    pair.primary.pods = {}


@pytest.mark.parametrize("kind", ["image", "directory"])
async def test_copy_keeps_all_attributes_and_an_unchanged_volume_starts_no_pass(pair, monkeypatch):
    data = pair.data
    file = data / "file"
    for path, mode in ((data, 0o2770), (file, 0o4750)):
        os.chown(path, 999, 998)
        path.chmod(mode)
        os.setxattr(path, "user.note", b"x" * 100)
    os.setxattr(file, "security.capability", NET_BIND_CAPABILITY)
    os.link(file, data / os.fsdecode(b"-odd\n\xff name"))
    (data / "link").symlink_to("/etc/shadow")
    (data / "closed").mkdir(mode=0)
    os.setxattr(data / "closed", "system.posix_acl_default", ACL)
    os.mkfifo(data / "pipe")
    monkeypatch.chdir(data)
    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind("socket")
    with (data / "sparse").open("wb") as sparse:
        sparse.seek(4 << 20)
        sparse.write(b"end")
    children = psutil.Process().children(recursive=True)

    await pair.sender.copy()

    copy = pair.store.newest()
    assert describe(pair.newest) == describe(data)
    assert (pair.newest / "sparse").stat().st_blocks < 100
    assert pair.standby.is_complete
    assert set(psutil.Process().children(recursive=True)) <= set(children)
    assert (await pair.sender.copy()).was_unchanged
    assert pair.store.newest() == copy


@pytest.mark.extended
@pytest.mark.parametrize("kind", ["image", "directory"])
async def test_write_that_keeps_size_and_time_is_copied(pair):
    for text, sender in ((b"two", pair.sender), (b"new", pair.new_sender())):
        (pair.data / text.decode()).touch()
        await copy_while_running(pair)
        overwrite(pair.data / "file", text)
        await sender.copy()
        assert describe(pair.newest) == describe(pair.data)


@pytest.mark.extended
@pytest.mark.parametrize("kind", ["image", "directory"])
async def test_sparse_file_stays_sparse_when_it_grows_or_changes(pair):
    file = pair.data / "file"
    await copy_while_running(pair)
    os.truncate(file, 16 << 20)
    for size in (10, 5000, 20_000):
        overwrite(file, os.urandom(size))
        await pair.sender.copy()
        assert describe(pair.newest) == describe(pair.data)
        assert (pair.newest / "file").stat().st_blocks < 200


@pytest.mark.extended
@pytest.mark.parametrize("kind", ["image", "directory"])
async def test_separated_hard_links_changed_types_and_new_holes_are_copied(pair):
    data = pair.data
    os.link(data / "file", data / "second")
    (data / "folder/deep").mkdir(parents=True)
    (data / "sparse").write_bytes(os.urandom(2 << 20))
    await copy_while_running(pair)
    (data / "second").unlink()
    (data / "second").write_text("two")
    shutil.rmtree(data / "folder")
    (data / "folder").touch()
    os.truncate(data / "sparse", 10)
    os.truncate(data / "sparse", 2 << 20)
    await pair.sender.copy()
    assert describe(pair.newest) == describe(data)


@pytest.mark.extended
@pytest.mark.parametrize(
    "damage", [lambda copy: shutil.rmtree(copy.parent), lambda copy: overwrite(copy / "file", b"bad")]
)
async def test_lost_copy_of_an_unchanged_volume_is_replaced(pair, damage):
    await pair.sender.copy()
    damage(pair.newest)
    await pair.sender.copy()
    assert describe(pair.newest) == describe(pair.data)


@pytest.mark.extended
@pytest.mark.parametrize("kind", ["image"])
async def test_mapped_files_in_two_volumes_are_copied_at_one_moment(pair):
    other = Handle(pair.data.parent, "other")
    other.protect(pair.images)
    standby = Handle(pair.standby.directory.parent, "other")
    (pair.data / "z").symlink_to(other.directory / "z")
    previous = 0
    async with pair.receiving(standby):
        with pair.pod(MAPPED_COUNTERS):
            for _ in range(4):
                await pair.sender.copy([pair.new_sender(handle=other)])
                root = pair.images.mount(CopyStore(standby.private_dir).newest_image())
                files = (pair.newest / "a", *root.glob("snapshots/*/z"))
                first, last = (struct.unpack("Q", each.read_bytes())[0] for each in files)
                assert previous < last <= first <= last + 1
                previous = last


@pytest.mark.extended
@pytest.mark.attack("pod", "swaps a directory for a symbolic link to get host files into a standby copy")
async def test_symbolic_link_that_replaces_a_directory_is_not_followed(pair, tmp_path):
    for folder, text in ((pair.data / "folder", "public"), (tmp_path / "host", "secret")):
        folder.mkdir()
        for number in range(300):
            (folder / str(number)).write_text(text)
    (pair.data / "link").symlink_to(tmp_path / "host")
    copied = set()
    with pair.pod(SWAPPED_LINK):
        for _ in range(40):
            with contextlib.suppress(CopyError):
                await pair.sender.copy()
            for folder, _, names in os.walk(pair.standby.private_dir):
                copied |= {Path(folder, name).read_text() for name in names}
            if "public" in copied:
                break
    assert "public" in copied
    assert "secret" not in copied


async def test_missing_rsync_is_reported_with_the_install_command(pair, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setenv("PATH", "/nonexistent")
        with pytest.raises(CopyError, match="apt-get install -y rsync"):
            await pair.sender.copy()


async def test_local_copy_for_a_conversion_is_exact(tmp_path):
    source = tmp_path / "source"
    source.mkdir(mode=0o710)
    (source / "file").write_text("one")
    with real_images(tmp_path / "mounts") as images:
        data = images.create(tmp_path / "image") / "data"
        reserve = DiskReserve(data, lambda _size: 0)
        base = await copy_locally(source, data, reserve=reserve)
        overwrite(source / "file", b"two")
        await copy_locally(source, data, reserve=reserve, base=base, is_final=True)
        assert describe(data) == describe(source)
