"""Replaces the programs and the kernel features that a node uses to copy a volume."""

import asyncio
import random
import shutil
from contextlib import asynccontextmanager
from pathlib import Path
from types import SimpleNamespace

import msgspec

from edgekube.agent.kubelet.containers.freeze import Freezer
from edgekube.agent.kubelet.local_volumes.standby import receiver, rsync
from edgekube.agent.kubelet.local_volumes.standby.protocol import Data, Exited
from edgekube.lib.filesystem import changes
from edgekube.lib.libc import libc
from tests.support.simulation.determinism import now

FROZEN_SINCE = {}
"""The time at which each frozen pod was frozen, by its UID."""
MAX_TRANSFER_SECONDS = 3


def install(world):
    def syncfs(descriptor):
        world.page_cache.write_back(world.node_at(Path(f"/proc/self/fd/{descriptor}").readlink()).storage)
        return 0

    FROZEN_SINCE.clear()
    libc().syncfs = syncfs
    # Each write changes the size of a file, so its real times do not matter.
    changes._wait_for_next_tick = lambda _changed_ns: None
    Freezer._guarded = _frozen
    rsync.require_rsync = lambda _role: None
    rsync.send = _send
    rsync.receive = _receive
    receiver.run_program = _copy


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


async def _receive(channel, directory):
    unpack((await channel.receive(Data)).data, directory)
    await channel.send(Exited(0, ""))
    return Exited(0, "")


async def _copy(*command, **_options):
    shutil.copytree(*command[-2:])
    return SimpleNamespace(exit_code=0)
