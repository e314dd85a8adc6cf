"""Tests that Btrfs and the fake implement disk images alike."""

import mmap
import os

import pytest

from edgekube.agent.kubelet.local_volumes.disk_images.base import DiskImageError, snapshots_in
from edgekube.lib.filesystem.mounts import unmount_images
from tests.support.kubelet.disk_images import FakeDiskImages, damage_block, real_images, receive, stream_of
from tests.support.waiting import until


@pytest.fixture(params=["fake", pytest.param("btrfs", marks=pytest.mark.root)])
def images(request, tmp_path):
    with real_images(tmp_path / "mounts") as real:
        yield FakeDiskImages(tmp_path / "contents") if request.param == "fake" else real


@pytest.fixture
def root(images, tmp_path):
    return images.create(tmp_path / "image")


def snapshot(images, root, name):
    images.snapshot(root / "data", root / "snapshots" / name)
    return root / "snapshots" / name


def test_renamed_image_shows_the_files_with_which_it_was_filled(images, root, tmp_path):
    (root / "new").mkdir(mode=0o710)
    (root / "new/file").write_text("text")
    images.fill(root / "data", root / "new")
    image = (tmp_path / "image").rename(tmp_path / "renamed")
    assert (images.is_working(image), images.mount(image)) == (True, root)
    unmount_images(image)
    images.attach(image, tmp_path / "volume")
    assert (tmp_path / "volume/file").read_text() == "text"
    assert (tmp_path / "volume").stat().st_mode & 0o777 == 0o710
    assert (tmp_path / "volume").samefile(images.mount(image) / "data")


def test_file_that_is_no_image_is_refused(images, tmp_path):
    (tmp_path / "image").write_text("garbage")
    assert not images.is_working(tmp_path / "image")
    with pytest.raises(DiskImageError, match="mount failed"):
        images.mount(tmp_path / "image")


def test_every_kind_of_write_is_detected_and_a_snapshot_keeps_the_old_data(images, root):
    data = root / "data"
    (data / "file").write_bytes(b"-" * 8192)
    with (data / "file").open("r+b", buffering=0) as file, mmap.mmap(file.fileno(), 0) as mapped:
        writes = (lambda: mapped.write(b"1"), lambda: mapped.write(b"2"), lambda: file.write(b"3"))
        for number, write in enumerate((*writes, (data / "folder").mkdir, (data / "folder").rmdir)):
            before = (data / "file").read_bytes()
            taken = snapshot(images, root, str(number))
            images.delete(snapshot(images, root, "other"))
            assert not images.has_changed(data, taken)
            write()
            assert images.has_changed(data, taken)
            assert (taken / "file").read_bytes() == before
    assert [each.name for each in snapshots_in(root)] == list("01234")


async def test_only_differences_are_sent_even_after_the_roles_are_swapped(images, root, tmp_path):
    other = images.create(tmp_path / "other")
    (root / "data/large").write_bytes(large := os.urandom(100_000))
    parent = None
    for name, source, target in (("1", root, other), ("2", root, other), ("3", other, root)):
        (source / "data/small").write_text(name)
        stream = await stream_of(images, snapshot(images, source, name), parent and source / parent)
        assert (len(stream) < 10_000) == bool(parent)
        parent = f"snapshots/{name}"
        await receive(images, target / parent, stream)
        images.delete(target / "data")
        images.snapshot(target / parent, target / "data", is_writable=True)
        assert ((target / "data/large").read_bytes(), (target / "data/small").read_text()) == (large, name)
    assert images.used_bytes(other) >= len(large)


async def test_stream_must_be_complete_and_have_the_announced_name_and_a_known_parent(images, root, tmp_path):
    folder = images.create(tmp_path / "other") / "snapshots"
    first = snapshot(images, root, "1")
    stream = await stream_of(images, first)
    incremental = await stream_of(images, snapshot(images, root, "2"), first)
    # The last command of a Btrfs stream has 10 bytes.
    for name, data in (
        ("1", b""),
        ("1", stream[:-1]),
        ("1", stream[:-10]),
        ("2", incremental),
        ("3", stream),
    ):
        with pytest.raises(DiskImageError):
            await receive(images, folder / name, data)
        images.delete(folder / "1")
    await receive(images, folder / "1", stream)


async def test_bad_block_is_never_sent_and_counts_until_its_file_is_gone(images, root, tmp_path):
    (root / "data/file").write_bytes(contents := os.urandom(8192))
    taken = snapshot(images, root, "1")
    assert not images.has_errors(root)
    if isinstance(images, FakeDiskImages):
        images.bad_contents.add(contents)
    else:
        damage_block(tmp_path / "image", contents)
    with pytest.raises(DiskImageError, match="Input/output error"):
        await stream_of(images, taken)
    assert images.has_errors(root)
    await images.scrub(root)
    assert images.has_errors(root)

    (root / "data/file").unlink()
    images.delete(taken)

    async def is_clean():
        await images.scrub(root)
        return not images.has_errors(root)

    await until(is_clean, seconds=90)
