"""Tests the statistics of LinuxBoard that need real mounts."""

import subprocess
import sys

import pytest

from tests.support.boards import file_trees
from tests.support.boards.linux import board


@pytest.mark.root
def test_board_stats_report_a_separate_image_file_system(tmp_path):
    root = file_trees.pi4(tmp_path / "root")
    images = tmp_path / "images"
    images.mkdir()
    subprocess.run(
        ["mount", "-t", "tmpfs", "-o", "size=1m,nr_inodes=100", "ek-test", str(images)], check=True
    )
    try:
        (images / "layer").write_bytes(bytes(512 << 10))
        usage = board(root, images=images).stats()
    finally:
        subprocess.run(["umount", str(images)], check=True)
    assert (usage.image_disk_capacity, usage.image_disk_available) == (1 << 20, 512 << 10)
    assert (usage.image_inodes, usage.image_inodes_free) == (100, 98)


@pytest.mark.root
def test_temperature_of_a_pc_comes_from_its_cpu_sensor(tmp_path):
    for number, (name, value) in enumerate({"nvme": 35000, "coretemp": 52500}.items()):
        chip = tmp_path / "hwmon" / f"hwmon{number}"
        chip.mkdir(parents=True)
        (chip / "name").write_text(name)
        (chip / "temp1_input").write_text(str(value))
    code = "from edgekube.host.board.linux import LinuxBoard; print(LinuxBoard().stats().temperature)"
    script = f"mount --bind {tmp_path} /sys/class && {sys.executable} -c '{code}'"
    assert subprocess.check_output(["unshare", "--mount", "sh", "-c", script]) == b"52.5\n"
