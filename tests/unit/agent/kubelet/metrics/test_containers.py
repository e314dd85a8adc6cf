"""Tests the device names in the disk metrics of containers."""

import os

from edgekube.agent.kubelet.metrics.containers import DiskNames
from edgekube.host.runtime.base import DiskIo


def test_sd_card_is_named_after_the_partition_of_the_data_directory(tmp_path):
    for number, path in (("179:0", "mmcblk0"), ("179:2", "mmcblk0/mmcblk0p2"), ("8:0", "sda")):
        (tmp_path / path).mkdir()
        (tmp_path / path / "dev").write_text(f"{number}\n")
        (tmp_path / number).symlink_to(path)
    (tmp_path / "179:2" / "partition").write_text("2\n")
    names = DiskNames(os.makedev(179, 2), tmp_path)
    assert names.by_path({}) == {"/dev/mmcblk0p2": DiskIo()}
    used = {"179:0": DiskIo(writes=1), "8:0": DiskIo(reads=2)}
    assert names.by_path(used) == {"/dev/mmcblk0p2": DiskIo(writes=1), "/dev/sda": DiskIo(reads=2)}
    without_block_device = DiskNames(os.makedev(0, 33), tmp_path)
    assert list(without_block_device.by_path(used)) == ["/dev/mmcblk0", "/dev/sda"]
