"""Builds a Linux board from a simulated file tree."""

from pathlib import Path

from edgekube.host.board.linux import LinuxBoard, ProcessTraits
from edgekube.host.board.preflight import EARLIEST_CLOCK

NOW = EARLIEST_CLOCK + 1e6
ARM = ProcessTraits(machine="aarch64", pointer_bits=64, page_size=4096)


def board(root: Path, process: ProcessTraits = ARM, **options) -> LinuxBoard:
    return LinuxBoard(root, process=process, **({"now": lambda: NOW} | options))
