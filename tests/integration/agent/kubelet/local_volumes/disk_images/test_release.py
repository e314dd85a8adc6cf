"""Tests that the space of a real Btrfs snapshot is back on the disk before evictions may start."""

import asyncio
import os
import shutil
from functools import partial
from unittest.mock import Mock

import pytest

from edgekube.agent.kubelet.local_volumes.disk_images import release
from edgekube.agent.kubelet.local_volumes.space_guard import SpaceGuard
from edgekube.agent.kubelet.local_volumes.standby.protocol import snapshot_prefix
from edgekube.agent.kubelet.local_volumes.standby.space import DiskFull
from edgekube.api.edge.local_volumes import VolumeNodeStatus
from tests.support.kubelet.disk_images import real_images
from tests.support.kubelet.standby import Handle, running
from tests.support.waiting import until

pytestmark = pytest.mark.root

FILE_BYTES = 60 << 20


def overwrite(path):
    with path.open("wb") as file:
        file.write(bytes(FILE_BYTES))
        os.fsync(file.fileno())


async def test_snapshot_that_is_being_sent_returns_its_space(tmp_path, simulated_disk, monkeypatch):
    monkeypatch.setattr(release, "GRACE_SECONDS", 0)
    disk = simulated_disk.folder
    prefix = snapshot_prefix("standby")
    with real_images(tmp_path / "mounts") as images:
        handle = Handle(disk)
        handle.protect(images)
        root = images.mount(handle.image)
        snapshot = root / f"snapshots/{prefix}1"
        overwrite(handle.directory / "db")
        images.snapshot(root / "data", snapshot)
        (handle.directory / "log").write_bytes(bytes(1 << 20))
        assert images.snapshot_bytes(root) == 0
        limit = shutil.disk_usage(disk).free - FILE_BYTES // 4
        guard = SpaceGuard(disk, "primary", eviction_bytes=lambda _size: limit)
        is_sending = asyncio.Event()

        async def stall(_data):
            is_sending.set()
            await asyncio.Event().wait()

        sending = asyncio.create_task(
            guard.unless_stopped(prefix, partial(images.send, snapshot, None, write=stall))
        )
        await is_sending.wait()
        overwrite(handle.directory / "db")
        assert shutil.disk_usage(disk).free < limit
        assert images.snapshot_bytes(root) == pytest.approx(FILE_BYTES, rel=0.01)
        volume = Mock(
            volume=handle.volume,
            space=guard,
            placement=Mock(role="Primary"),
            status=VolumeNodeStatus(node="primary"),
        )
        async with running(
            release.SpaceRelease(volume, images, find_image=lambda: (handle.image, root)).run()
        ):
            await until(lambda: guard.paused_until, seconds=90)
        assert shutil.disk_usage(disk).free > limit
        assert isinstance(sending.exception(), DiskFull)
