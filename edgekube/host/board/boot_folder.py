"""Locate a Raspberry Pi's boot partition, and determine which of its files the firmware reads.

Source: Raspberry Pi documentation, "config.txt" (conditional filters, `include`, `os_prefix`, `cmdline`).
"""

import re
from collections.abc import Collection, Iterator, Mapping
from pathlib import Path

MOUNT_POINTS = ("boot/firmware", "boot")
MODEL_FILTERS = (
    "pi2",
    "pi3",
    "pi3 pi3+",
    "pi3 cm3",
    "pi3 pi3+ cm3+",
    "pi0 pi0w pi02",
    "pi4",
    "pi4 pi400",
    "pi4 cm4",
    "pi4 cm4s",
    "pi5",
    "pi5 pi500",
    "pi5 cm5",
)
"""The config.txt filters that match each supported model."""
INCLUDE_DEPTH = 3


def is_boot_folder(folder: Path) -> bool:
    """Return whether the firmware boots from this directory.

    A config.txt alone is not enough, because Raspberry Pi OS has an unused one in /boot.
    """
    patterns = ("start*.elf", "bcm2*.dtb", "current/bcm2*.dtb")
    return (folder / "config.txt").is_file() and any(any(folder.glob(each)) for each in patterns)


def find_boot_folder(root: Path) -> Path | None:
    """Return the boot partition's mount point below `root`, or None if this is not a Raspberry Pi."""
    return next((root / name for name in MOUNT_POINTS if is_boot_folder(root / name)), None)


def config_lines(folder: Path, name: str = "config.txt", *, depth: int = INCLUDE_DEPTH) -> Iterator[str]:
    """Yield the lines of config.txt, with `include` directives expanded.

    Args:
        folder: The boot partition.
        name: The file to read, relative to `folder`.
        depth: How many levels of includes to follow.
    """
    path = folder / name.lstrip("/")
    for line in map(str.strip, path.read_text("latin-1").split("\n") if path.is_file() else ()):
        if not line.startswith("include "):
            yield line
        elif depth:
            yield from config_lines(folder, line.split()[1], depth=depth - 1)


def settings_of(lines: Collection[str], passed: Collection[str]) -> dict[str, str]:
    """Return the config.txt settings that take effect on a particular board.

    Args:
        lines: The lines of config.txt.
        passed: The conditional filters that the board matches, in lowercase, such as `pi4` for `[pi4]`.
    """
    settings: dict[str, str] = {}
    filters: dict[str, str] = {}
    for line in lines:
        if (name := _filter_of(line)) == "all":
            filters.clear()
        elif name:
            filters[_filter_type(name)] = name
        elif (match := re.match(r"(\w+)[= ]\s*(\S*)", line)) and all(f in passed for f in filters.values()):
            settings[match[1]] = match[2]
    return settings


def os_file(folder: Path, settings: Mapping[str, str], name: str) -> Path:
    """Return the path from which the firmware loads a kernel, initramfs or command line file.

    Like the firmware, this ignores the `os_prefix` setting if there is no kernel file under that prefix.

    Args:
        folder: The boot partition.
        settings: The config.txt settings that take effect on the board.
        name: The file name as it appears in config.txt.
    """
    prefix = settings.get("os_prefix", "").lstrip("/")
    kernel = settings.get("kernel") or "kernel*.img"
    if name.startswith("/") or not (kernel.startswith("/") or any(folder.glob(prefix + kernel))):
        prefix = ""
    return folder / (prefix + name.lstrip("/"))


def cmdline_files(folder: Path) -> tuple[Path, ...]:
    """Return the existing kernel command line files that any Raspberry Pi model could boot with.

    The file that is normally used comes first.
    """
    lines = list(config_lines(folder))
    # Any filter on a serial number, GPIO pin or monitor could match this board.
    possible = {name for name in map(_filter_of, lines) if _filter_type(name) not in {"model", "none"}}
    boards = [{*model.split(), other} for other in ("", *sorted(possible)) for model in MODEL_FILTERS]
    found = (settings_of(lines, passed) for passed in boards)
    files = dict.fromkeys(os_file(folder, each, each.get("cmdline", "cmdline.txt")) for each in found)
    return tuple(file for file in files if file.is_file() and file.resolve().is_relative_to(folder.resolve()))


def _filter_of(line: str) -> str:
    return line[1:].partition("]")[0].lower() if line.startswith("[") else ""


def _filter_type(name: str) -> str:
    """Return the type of a config.txt conditional filter, such as "model" for `[pi4]`.

    A filter replaces an earlier filter of the same type. Filters of different types apply together.
    """
    if re.match(r"(pi|cm)\d", name):
        return "model"
    return "serial" if name.startswith("0x") else re.split(r"[=<>&:]", name)[0]
