"""Cut a standby's power during and after copies, with the loss of all unsynced data."""

import asyncio
import contextlib
import random
import sys
import time

import psutil
import pytest

from edgekube.agent.kubelet.local_volumes.standby.protocol import CopyError
from edgekube.lab.power import cut_power
from edgekube.lib.filesystem.files import write_atomic
from edgekube.lib.filesystem.mounts import unmount_images
from tests.support.kubelet.disk_images import real_images
from tests.support.kubelet.standby import Pair, describe, overwrite
from tests.support.waiting import until

CUTS = 24


@contextlib.asynccontextmanager
async def standby_until_power_cut(pair, disk):
    command = (
        sys.executable,
        "-m",
        "tests.support.kubelet.standby",
        pair.folder,
        disk.folder,
        str(pair.port),
    )
    process = await asyncio.create_subprocess_exec(*command)
    agent = psutil.Process(process.pid)
    try:
        await until(pair.is_listening, seconds=120, interval=0.1)
        yield
    finally:
        cut_power(
            disk,
            lambda: {each.pid for each in (agent, *agent.children(recursive=True))},
            disconnect=lambda: unmount_images(disk.folder),
        )
        await process.wait()


@pytest.fixture
def images(tmp_path):
    with real_images(tmp_path / "mounts") as images:
        yield images


@pytest.mark.timeout(900)
async def test_newest_copy_is_always_intact_and_copying_resumes(tmp_path, simulated_disk, images):
    choices = random.Random(1)
    pair = Pair(tmp_path, simulated_disk.folder, images=images)
    files = [pair.data / str(number) for number in range(20)]
    for file in files:
        file.write_bytes(choices.randbytes(1 << 20))
    interrupted = 0
    for number in range(CUTS):
        async with standby_until_power_cut(pair, simulated_disk):
            (pair.data / "round").write_bytes(choices.randbytes(10 << 20))
            started_at = time.monotonic()
            await pair.sender.copy()
            copy_seconds = time.monotonic() - started_at
            old = describe(pair.data)
            assert describe(pair.newest) == old
            for file in choices.sample(files, 10):
                overwrite(file, choices.randbytes(1 << 20))
            copying = asyncio.create_task(pair.sender.copy())
            await asyncio.wait([copying], timeout=choices.uniform(0, copy_seconds) if number % 4 else None)
            if number % 2:
                # Another program's fsync commits the journal, so files keep their new times and lose data.
                write_atomic(simulated_disk.folder / "unrelated", b"data")
        try:
            await copying
        except CopyError:
            interrupted += 1
            assert describe(pair.newest) in (old, describe(pair.data))
        else:
            assert describe(pair.newest) == describe(pair.data)
        # An agent does this twice a minute.
        images.trim(images.mount(pair.store.newest_image()))
    assert 0 < interrupted < CUTS
