"""Test that real podman can free space on an ext4 file system that has no free block or no free inode."""

import os
import subprocess
from collections.abc import Iterator

import pytest

from edgekube.host.runtime.base import ContainerPhase
from edgekube.lib.filesystem.reserve import PORTIONS, DiskReserve
from tests.support.runtime.full_disk import disk, use_all_blocks, use_all_inodes, wait_for_reserve
from tests.support.runtime.machine import IMAGE, PodmanMachine
from tests.support.runtime.podman_node import SLEEP, Node, node

__all__ = ["disk", "node"]

pytestmark = pytest.mark.root


@pytest.fixture
def machine(disk) -> Iterator[PodmanMachine]:
    machine = PodmanMachine()
    try:
        machine.paths.data.symlink_to(disk)
        machine.start()
        yield machine
    finally:
        machine.close()


@pytest.mark.parametrize("fill", [use_all_blocks, use_all_inodes])
async def test_containers_and_images_are_removed_from_a_disk_that_keeps_filling_up(node: Node, disk, fill):
    runtime = node.runtime
    container, _ = await node.run(*SLEEP)
    # A container without a pod has no record, whose deletion would free a block.
    running, _ = await node.run(*SLEEP, labels={})
    await wait_for_reserve(node, disk)
    fill(disk)
    await runtime.containers.stop(container, grace=0)
    assert (await runtime.containers.inspect(container)).phase is ContainerPhase.EXITED
    fill(disk)
    await runtime.containers.remove(running)
    fill(disk)
    await runtime.containers.remove(container)
    fill(disk)
    assert [image.names for image in await runtime.images.list()] == [(IMAGE,)]
    fill(disk)
    await runtime.images.remove(IMAGE)
    assert not await runtime.images.list()
    assert not list(disk.glob("layers/*/diff"))


@pytest.mark.parametrize("fill", [use_all_blocks, use_all_inodes])
async def test_podman_starts_after_a_reboot_with_a_full_disk(node: Node, disk, fill):
    await wait_for_reserve(node, disk)
    node.machine.reboot(lambda: fill(disk))
    assert [image.names for image in await node.runtime.images.list()] == [(IMAGE,)]


def test_reserve_is_released_only_if_root_has_no_space_and_is_allocated_again_later(disk):
    reserve = DiskReserve(disk / "reserve")
    reserve.fill()
    use_all_blocks(disk)
    filler = disk / "filler"
    os.truncate(filler, filler.stat().st_size - (4 << 20))
    assert os.statvfs(disk).f_bavail == 0
    reserve.make_room()
    assert reserve.portions == PORTIONS
    use_all_blocks(disk)
    reserve.make_room()
    reserve.fill()
    assert reserve.portions == PORTIONS - 1
    filler.unlink()
    subprocess.run(["sync", "--file-system", disk], check=True)
    reserve.fill()
    assert reserve.portions == PORTIONS
