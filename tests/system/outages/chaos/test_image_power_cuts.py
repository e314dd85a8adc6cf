"""Cut the power of podman's disk, so that it loses unsynced data, while images are added and removed."""

import asyncio
import os
from contextlib import suppress
from pathlib import Path
from random import Random

import pytest

from edgekube.host.runtime.base import ContainerRuntimeError
from edgekube.host.runtime.image_archive import write_archive
from edgekube.host.runtime.podman.runtime import open_runtime
from edgekube.lab.disk import Disk
from edgekube.lib.problems import Problems
from tests.support.runtime.machine import PodmanMachine
from tests.support.runtime.podman_node import Node

pytestmark = pytest.mark.root

NAME = "localhost/app:1"
FILES = {f"files/{number}": Random(number).randbytes(4096) for number in range(300)}
POWER_CUTS = 12


class Board:
    """A podman service whose data directory has its own disk."""

    def __init__(self, folder):
        self.folder = folder
        self.archive = folder / "app.tar"
        write_archive(
            self.archive, NAME, binary=Path("/bin/busybox"), applets=("sh", "cat", "wc"), files=FILES
        )
        self.machine = PodmanMachine()
        self.disk = Disk(image=folder / "disk.img", folder=self.machine.paths.data)
        self.problems = Problems()
        self.runtime = None
        self.runs = 0

    async def cut_power_and_boot(self):
        self.disk.shut_down()
        self.machine.reboot(self.disk.mount)
        if self.runtime is not None:
            await self.runtime.close()
        self.runtime = open_runtime(self.machine.service.url, problems=self.problems)

    async def has_image(self):
        """Return whether the node has the image, and check that it is intact without any repair."""
        await self.runtime.keeper.verify_all()
        assert self.problems.take_repairs() == ()
        # A power cut between the writes of the catalog's two copies is reported as a repair.
        assert all("from the other copy" in message for message in self.machine.repairs)
        if not await self.runtime.images.list():
            return False
        self.runs += 1
        node = Node(self.machine, self.runtime, self.folder, self.runs)
        _, output = await node.run_to_exit("sh", "-c", "cat /files/* | wc -c", image=NAME)
        assert int(output) == 300 * 4096
        for info in await self.runtime.containers.list():
            await self.runtime.containers.remove(info.id)
        return True


@pytest.fixture
async def board(tmp_path):
    board = Board(tmp_path)
    try:
        await board.cut_power_and_boot()
        yield board
        await board.runtime.close()
    finally:
        board.disk.delete()
        board.machine.close()


async def test_image_survives_a_power_cut_only_after_the_agent_has_saved_it(board):
    board.machine.podman("load", "-i", str(board.archive))
    await board.cut_power_and_boot()
    assert not await board.has_image()
    await board.runtime.images.load(board.archive)
    await board.cut_power_and_boot()
    assert await board.has_image()


async def test_power_cut_during_an_import_or_a_removal_leaves_an_intact_image_or_none(board):
    random = Random(os.environ.get("SEED", "0"))
    has_image = False
    for _ in range(POWER_CUTS):
        images = board.runtime.images
        change = asyncio.create_task(images.remove(NAME) if has_image else images.load(board.archive))
        done, _ = await asyncio.wait([change], timeout=random.uniform(0, 0.08 if has_image else 0.8))
        board.disk.shut_down()
        with suppress(ContainerRuntimeError):
            await change
        await board.cut_power_and_boot()
        had_image = has_image
        has_image = await board.has_image()
        if done:
            assert has_image != had_image
