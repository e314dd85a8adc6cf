"""Finds the full or unsuitable file systems among those to which a server or an agent writes."""

import os
from collections.abc import Iterable, Iterator
from contextlib import suppress
from pathlib import Path

from edgekube.lib.filesystem.mounts import is_small_or_in_memory
from edgekube.lib.problems import Problem

MIN_FREE_BYTES = 64 << 20
MIN_FREE_INODES = 100
MIN_FREE_RATIO = 0.05
"""A small file system, such as a /var/log in memory, is full only below this share of its size."""


def find_full_disks(data_dir: Path, others: Iterable[Path | None], *, skip_data: bool) -> Iterator[Problem]:
    """Yield a problem for each full file system that holds `data_dir`, one of its entries, or another path.

    Args:
        skip_data: Whether to omit the file system of `data_dir`, because another problem describes it.
    """
    seen = {data_dir.stat().st_dev} if skip_data else set()
    for path in (data_dir, *sorted(data_dir.iterdir()), *filter(None, others)):
        with suppress(OSError):
            folder = next(each for each in (path, *path.parents) if each.is_dir())
            device = folder.stat().st_dev
            if device not in seen and (resource := _exhausted(os.statvfs(folder))):
                message = f"The file system of {folder} has almost no free {resource}."
                yield Problem(reason="DiskFull", message=message, values={"path": str(folder)})
            seen.add(device)


def find_endangered_audit_log(path: Path | None, data_dir: Path) -> Iterator[Problem]:
    """Yield a problem if the audit log is on a file system that fills up or is cleared, such as log2ram's."""
    with suppress(OSError):
        if path is not None and is_small_or_in_memory(path, unlike=data_dir):
            message = f"{path} is on a file system that is in memory or smaller than 1 GiB."
            values = {"path": str(data_dir / "logs/audit.log")}
            yield Problem(reason="AuditLogAtRisk", message=message, values=values)


def _exhausted(disk: os.statvfs_result) -> str:
    if disk.f_bavail * disk.f_frsize < MIN_FREE_BYTES and disk.f_bavail < MIN_FREE_RATIO * disk.f_blocks:
        return "space"
    return "inodes" if disk.f_favail < min(MIN_FREE_INODES, MIN_FREE_RATIO * disk.f_files) else ""
