"""Replaces the programs and the kernel features that a node uses to copy a volume."""

import asyncio
import random
from contextlib import asynccontextmanager
from pathlib import Path

import msgspec

from edgekube.agent.kubelet.containers.freeze import Freezer
from edgekube.agent.kubelet.local_volumes.disk_images import btrfs
from edgekube.agent.kubelet.local_volumes.standby import directories, rsync
from edgekube.agent.kubelet.local_volumes.standby.protocol import Data, Exited
from edgekube.lib.filesystem import changes, mounts
from edgekube.lib.libc import libc
from tests.support.kubelet.disk_images import FakeDiskImages
from tests.support.simulation.determinism import now

FROZEN_SINCE = {}
"""The time at which each frozen pod was frozen, by its UID."""
MAX_TRANSFER_SECONDS = 3


class _Images(FakeDiskImages):
    """Keeps the contents of each image on the disk of its node, where a power cut affects them."""

    def __init__(self, world):
        super().__init__(None)
        self._beside = lambda image: FakeDiskImages(world.node_at(image).disk_images)

    def create(self, image):
        return self._beside(image).create(image)

    def mount(self, image):
        return self._beside(image).mount(image)

    def is_working(self, image):
        return self._beside(image).is_working(image)

    async def send(self, snapshot, parent, **options):
        await transfer_delay()
        await super().send(snapshot, parent, **options)


def install(world):
    def syncfs(descriptor):
        path = Path(f"/proc/self/fd/{descriptor}").readlink()
        node = world.node_at(path)
        roots = (each for each in (path, *path.parents) if each.parent == node.disk_images)
        world.page_cache.write_back(next(roots, node.storage))
        return 0

    FROZEN_SINCE.clear()
    libc().syncfs = syncfs
    # The mounts of the machine that runs the simulation are not those of a node.
    mounts.FSTAB = world.server.folder / "fstab"
    mounts._mountinfo = list
    # Each write changes the size of a file, so its real times do not matter.
    changes._wait_for_next_tick = lambda _changed_ns: None
    Freezer._guarded = _frozen
    rsync.require_rsync = lambda _role: None
    rsync.send = _send
    rsync.receive = _receive
    directories.copy_locally = _copy_locally
    btrfs.BtrfsImages = lambda _mounts: _Images(world)


async def transfer_delay():
    await asyncio.sleep(random.uniform(0, MAX_TRANSFER_SECONDS))


def pack(directory):
    return msgspec.msgpack.encode({each.name: each.read_bytes() for each in directory.iterdir()})


def unpack(data, directory):
    for each in directory.iterdir():
        each.unlink()
    for name, content in msgspec.msgpack.decode(data).items():
        (directory / name).write_bytes(content)


@asynccontextmanager
async def _frozen(_freezer, files, _seconds):
    uids = [each.parent.name.removeprefix("pod") for each in files]
    FROZEN_SINCE.update(dict.fromkeys(uids, now()))
    try:
        yield
    finally:
        for uid in uids:
            del FROZEN_SINCE[uid]


async def _send(channel, directory, **_options):
    data = pack(directory)
    await transfer_delay()
    await channel.send(Data(data))
    return await channel.receive(Exited)


async def _receive(channel, directory, **_options):
    unpack((await channel.receive(Data)).data, directory)
    await channel.send(Exited(0, ""))
    return Exited(0, "")


async def _copy_locally(source, target, **_options):
    data = pack(source)
    await transfer_delay()
    unpack(data, target)
