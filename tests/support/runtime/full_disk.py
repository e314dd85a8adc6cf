"""A small ext4 file system for podman's data, and functions that fill it."""

import asyncio
import errno
import os
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from edgekube.lib.filesystem.reserve import PORTIONS, DiskReserve
from tests.support.disks import fill_disk
from tests.support.runtime.podman_node import Node
from tests.support.waiting import until


@pytest.fixture
def disk(tmp_path) -> Iterator[Path]:
    """Yield the mount point of a small ext4 file system, of which a quarter is reserved for root."""
    image = tmp_path / "disk.img"
    folder = tmp_path / "disk"
    folder.mkdir()
    subprocess.run(["mkfs.ext4", "-q", "-b4096", "-m25", "-N2048", image, "96M"], check=True)
    subprocess.run(["mount", "-o", "loop", image, folder], check=True)
    yield folder
    subprocess.run(["umount", folder], check=True)


def use_all_blocks(disk: Path) -> None:
    # ext4 reuses freed blocks only after it has committed its journal.
    subprocess.run(["sync", "--file-system", disk], check=True)
    fill_disk(disk / "filler")


def use_all_inodes(disk: Path) -> None:
    for number in range(2 * os.statvfs(disk).f_files):
        try:
            (disk / f"filler-{number}").touch()
        except OSError as error:
            if error.errno != errno.ENOSPC:
                raise
            return


async def wait_for_reserve(node: Node, disk: Path) -> None:
    task = asyncio.create_task(node.runtime.maintain(asyncio.Event().wait))
    await until(lambda: DiskReserve(disk / "reserve").portions == PORTIONS)
    task.cancel()
    await asyncio.wait([task])
