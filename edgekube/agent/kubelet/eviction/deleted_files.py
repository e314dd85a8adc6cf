"""Measures the files that a pod has deleted but keeps open, which no directory lists."""

import os
import re
import stat
from collections.abc import Iterable, Iterator
from contextlib import suppress
from itertools import islice
from pathlib import Path

from edgekube.agent.kubelet.common.pod_folder import PodFolder
from edgekube.lib.filesystem.disk_usage import BLOCK_BYTES, DiskUsage

MAX_DESCRIPTORS = 100_000
"""The number of descriptors that are examined for one pod, so that it cannot stall evictions."""


def deleted_files(
    processes: Iterable[Path], folder: PodFolder, *, volumes: Iterable[str]
) -> dict[str, DiskUsage]:
    """Return the usage of deleted files in each of `volumes`, and under the key "" in writable layers.

    Files on other mounts are never examined, because stat(2) can hang on a network volume.

    Args:
        processes: The directories in /proc of the pod's processes.
    """
    roots = {f"/{folder.volume(name).relative_to(folder.root.parent)}/": name for name in volumes if name}
    files: dict[str, dict[tuple[int, int], int]] = {}
    mounts: dict[Path, dict[str, str]] = {}
    for process, link in islice(_descriptors(processes), MAX_DESCRIPTORS):
        with suppress(OSError):
            if not link.readlink().name.endswith(" (deleted)"):
                continue
            if process not in mounts:
                mounts = {process: _measured_mounts(process, roots)}
            with (process / "fdinfo" / link.name).open() as details:
                mount = re.search(r"mnt_id:\s+(\d+)", details.read(200))
            if (
                mount
                and mount[1] in mounts[process]
                and stat.S_ISREG((info := link.stat()).st_mode)
                and not info.st_nlink
            ):
                sizes = files.setdefault(mounts[process][mount[1]], {})
                sizes[info.st_dev, info.st_ino] = info.st_blocks * BLOCK_BYTES
    return {name: DiskUsage(sum(sizes.values()), len(sizes)) for name, sizes in files.items()}


def _descriptors(processes: Iterable[Path]) -> Iterator[tuple[Path, Path]]:
    for process in processes:
        with suppress(OSError), os.scandir(process / "fd") as links:
            yield from ((process, Path(link)) for link in links)


def _measured_mounts(process: Path, roots: dict[str, str]) -> dict[str, str]:
    """Return the volume name for each mount ID that belongs to local storage (proc_pid_mountinfo(5))."""
    found = {}
    with (process / "mountinfo").open(errors="replace", newline="\n") as lines:
        for line in lines:
            mount, _, _, source, target, _ = line.split(" ", 5)
            if target == "/":
                found[mount] = ""
            found.update((mount, name) for root, name in roots.items() if root in f"{source}/")
    return found
