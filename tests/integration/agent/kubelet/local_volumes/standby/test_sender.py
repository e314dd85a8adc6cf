"""Test that copies with real rsync are exact and consistent."""

import contextlib
import os
import shutil
import socket
import struct
from pathlib import Path

import psutil
import pytest

from edgekube.agent.kubelet.containers.freeze import FreezeError
from edgekube.agent.kubelet.local_volumes.standby import sender
from edgekube.agent.kubelet.local_volumes.standby.protocol import CopyError
from tests.support.kubelet.standby import Pair, describe, overwrite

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

    assert not (await pair.sender.copy()).frozen_seconds

    copies = pair.store.copies()
    assert [describe(copy.path) for copy in copies] == [describe(data)] * 2
    assert all((copy.path / "sparse").stat().st_blocks < 100 for copy in copies)
    assert pair.standby.is_complete
    assert set(psutil.Process().children(recursive=True)) <= set(children)
    assert (await pair.sender.copy()).was_unchanged
    assert pair.store.copies() == copies


@pytest.mark.extended
async def test_write_that_keeps_size_and_time_reaches_both_directories(pair):
    await pair.sender.copy()
    overwrite(pair.data / "file", b"two")
    for name in "ab":
        (pair.data / name).touch()
        await pair.sender.copy()
        assert describe(pair.newest) == describe(pair.data)
    overwrite(pair.data / "file", b"new")
    await pair.new_sender().copy()
    assert describe(pair.newest) == describe(pair.data)


@pytest.mark.extended
async def test_sparse_file_stays_sparse_when_it_grows_or_changes(pair):
    file = pair.data / "file"
    await pair.sender.copy()
    os.truncate(file, 16 << 20)
    for size in (10, 5000, 20_000):
        overwrite(file, os.urandom(size))
        await pair.sender.copy()
        assert describe(pair.newest) == describe(pair.data)
        assert (pair.newest / "file").stat().st_blocks < 200


@pytest.mark.extended
async def test_separated_hard_links_changed_types_and_new_holes_are_copied(pair):
    data = pair.data
    os.link(data / "file", data / "second")
    (data / "folder/deep").mkdir(parents=True)
    (data / "sparse").write_bytes(os.urandom(2 << 20))
    await pair.sender.copy()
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
async def test_files_that_are_written_through_mmap_are_copied_at_one_moment(simulated_disk):
    # The volume must not be on tmpfs, as the temporary directory may be.
    async with Pair(simulated_disk.folder, simulated_disk.folder).receiving() as pair:
        (pair.data / "middle").write_bytes(os.urandom(8 << 20))
        previous = 0
        with pair.pod(MAPPED_COUNTERS):
            for _ in range(4):
                assert (await pair.sender.copy()).frozen_seconds
                first, last = (struct.unpack("Q", (pair.newest / name).read_bytes())[0] for name in "az")
                assert previous < last <= first <= last + 1
                previous = last


@pytest.mark.extended
async def test_last_copy_remains_if_the_writer_cannot_be_frozen_for_long_enough(pair, monkeypatch):
    (pair.data / "folder").mkdir()
    (pair.data / "link").touch()
    await pair.sender.copy()
    good = describe(pair.data)
    with pair.pod(SWAPPED_LINK):
        monkeypatch.setattr(sender, "FREEZE_LIMIT_SECONDS", 0.001)
        with pytest.raises(FreezeError):
            await pair.sender.copy()
        pair.primary.pods = {}
        with pytest.raises(CopyError, match="changed although its pods were frozen"):
            await pair.sender.copy()
    assert describe(pair.newest) == good
    await pair.sender.copy()
    assert describe(pair.newest) == describe(pair.data)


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
        pair.primary.pods = {}  # A frozen pass would overwrite the evidence.
        for _ in range(40):
            with contextlib.suppress(CopyError):
                await pair.sender.copy()
            for folder, _, names in os.walk(pair.standby.private_dir):
                copied |= {Path(folder, name).read_text() for name in names}
            if "public" in copied:
                break
    assert "public" in copied
    assert "secret" not in copied


async def test_missing_rsync_is_reported_with_the_install_command(stopped_pair, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setenv("PATH", "/nonexistent")
        with pytest.raises(CopyError, match="apt-get install -y rsync"):
            await stopped_pair.sender.copy()
