"""Records the order of syncs and renames, which determines what a power cut can leave on a disk."""

import os
from pathlib import Path
from types import SimpleNamespace

from edgekube.lib.filesystem import files
from edgekube.lib.filesystem.checked import StateFile


def record_disk_operations(monkeypatch):
    """Return a list that receives entries such as "syncfs", "fsync NAME", "rename OLD NEW" and "save NAME".

    The last one stands for all operations that save a StateFile. Nothing is really synced.
    """
    operations = []
    real_rename = Path.rename
    real_save = StateFile.save

    def rename(source, target):
        operations.append(f"rename {source.name} {target.name}")
        return real_rename(source, target)

    def save(file, value):
        start = len(operations)
        real_save(file, value)
        operations[start:] = [f"save {file.path.name}"]

    def fsync(descriptor):
        operations.append(f"fsync {Path(f'/proc/self/fd/{descriptor}').readlink().name}")

    def syncfs(_descriptor):
        operations.append("syncfs")
        return 0

    monkeypatch.setattr(Path, "rename", rename)
    monkeypatch.setattr(StateFile, "save", save)
    monkeypatch.setattr(os, "fsync", fsync)
    monkeypatch.setattr(files, "libc", lambda: SimpleNamespace(syncfs=syncfs))
    return operations


def simulate_free_space(monkeypatch):
    """Give every disk 1,000 free blocks of 1 MB and 1,000 free inodes. A test can change the result."""
    disk = SimpleNamespace(
        f_blocks=1000, f_bfree=1000, f_bavail=1000, f_frsize=10**6, f_files=1000, f_favail=1000
    )
    monkeypatch.setattr(os, "statvfs", lambda _path: disk)
    return disk
