"""A fake of disk images that needs no root, and tools for real ones."""

import contextlib
import os
import secrets
import shutil

import msgspec

from edgekube.agent.kubelet.local_volumes.disk_images.base import DATA, SNAPSHOTS, DiskImageError
from edgekube.agent.kubelet.local_volumes.disk_images.btrfs import BtrfsImages
from edgekube.lib.filesystem.beneath import remove_path
from edgekube.lib.filesystem.files import closing_descriptor, sync_file_system, write_atomic
from edgekube.lib.filesystem.mounts import unmount_file_system


class FakeDiskImages:
    """Keeps the contents of each image in a directory below `folder`, whose name the image file contains.

    An attached directory is a symbolic link. Streams keep only directories and the contents of files.
    """

    def __init__(self, folder):
        self._folder = folder
        self.bad_contents = set()
        """A file with such contents has a bad block."""
        self._with_errors = set()

    def create(self, image):
        root = self._folder / secrets.token_hex(8)
        for name in (DATA, SNAPSHOTS):
            (root / name).mkdir(parents=True)
        write_atomic(image, root.name.encode())
        return root

    def mount(self, image):
        if not self.is_working(image):
            raise DiskImageError("mount failed")
        return self._folder / image.read_text()

    def is_working(self, image):
        return (self._folder / image.read_text() / SNAPSHOTS).is_dir()

    def attach(self, image, directory):
        with contextlib.suppress(FileNotFoundError):
            directory.rmdir()
        directory.symlink_to(self.mount(image) / DATA)

    def fill(self, data, source):
        source.rename(data)
        sync_file_system(data)

    def snapshot(self, source, target, *, is_writable=False):
        shutil.copytree(source, target, symlinks=True)
        sync_file_system(target)

    def delete(self, snapshot):
        remove_path(snapshot)

    def has_changed(self, data, snapshot):
        return _contents(data) != _contents(snapshot)

    async def send(self, snapshot, parent, *, write, is_urgent=False):
        old = _contents(parent) if parent else {}
        new = _contents(snapshot)
        changed = dict(sorted(new.items() - old.items()))
        if self.bad_contents.intersection(changed.values()):
            self._with_errors.add(snapshot.parents[1])
            raise DiskImageError("Input/output error")
        await write(msgspec.msgpack.encode((snapshot.name, parent and parent.name, sorted(new), changed)))

    async def receive(self, snapshot, stream, *, is_urgent=False):
        try:
            name, parent, paths, changed = msgspec.msgpack.decode(b"".join([data async for data in stream]))
        except msgspec.DecodeError as error:
            raise DiskImageError("the stream is malformed") from error
        if name != snapshot.name or (parent and not snapshot.with_name(parent).is_dir()):
            raise DiskImageError("the stream has another name or an unknown parent")
        contents = (_contents(snapshot.with_name(parent)) if parent else {}) | changed
        snapshot.mkdir()
        for path in paths:
            if contents[path] is None:
                (snapshot / path).mkdir()
            else:
                (snapshot / path).write_bytes(contents[path])

    def has_errors(self, root):
        return root in self._with_errors

    async def scrub(self, root):
        self._with_errors.discard(root)
        if self.bad_contents.intersection(_contents(root).values()):
            self._with_errors.add(root)

    def used_bytes(self, root):
        return sum(len(each or b"") for each in set(_contents(root).values()))

    def snapshot_bytes(self, root):
        return self.used_bytes(root) - self.used_bytes(root / DATA)

    def match_free_space(self, root):
        pass

    def trim(self, root):
        pass


def _contents(folder):
    paths = folder.rglob("*")
    return {str(path.relative_to(folder)): None if path.is_dir() else path.read_bytes() for path in paths}


@contextlib.contextmanager
def real_images(folder):
    """Provide images that are mounted below `folder`, and unmount them at the end."""
    try:
        yield BtrfsImages(folder)
    finally:
        for root in folder.glob("*"):
            unmount_file_system(root)


def damage_block(image, contents):
    """Change a byte wherever a real image has a block that contains the start of `contents`."""
    with closing_descriptor(os.open(image, os.O_RDWR)) as file:
        offset = 0
        with contextlib.suppress(OSError):  # The seek fails after the last data.
            while block := os.pread(file, 4096, offset := os.lseek(file, offset, os.SEEK_DATA)):
                if contents[:64] in block:
                    os.pwrite(file, bytes([block[0] ^ 1]), offset)
                offset += len(block)
        os.fsync(file)


async def stream_of(images, snapshot, parent=None):
    stream = bytearray()

    async def write(data):
        stream.extend(data)

    await images.send(snapshot, parent, write=write)
    return bytes(stream)


async def receive(images, snapshot, data):
    async def stream():
        yield data

    await images.receive(snapshot, stream())
