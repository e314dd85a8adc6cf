"""Simulates the loss of file contents that were not synced. Changes of directories always survive."""

import os
from pathlib import Path


class PageCache:
    """Tracks the contents that have reached the disk, by inode."""

    def __init__(self):
        self._durable = {}

    def fsync(self, file):
        """Replace `os.fsync`."""
        self._save(Path(f"/proc/self/fd/{file if isinstance(file, int) else file.fileno()}"))

    def write_back(self, folder):
        for path in _files(folder):
            self._save(path)

    def durable_contents(self, folder):
        """Return what each file would contain after a power cut at this moment."""
        return {path: self._durable.get(path.stat().st_ino, b"") for path in _files(folder)}

    def _save(self, path):
        if path.is_file():
            self._durable[path.stat().st_ino] = path.read_bytes()


def revert(folder, contents):
    """Give the files in a folder the result of `durable_contents`, and delete newer files."""
    for path in _files(folder):
        if path not in contents:
            path.unlink()
        elif path.read_bytes() != contents[path]:
            path.write_bytes(contents[path])


def _files(folder):
    paths = (Path(parent, name) for parent, _, names in os.walk(folder) for name in names)
    return [path for path in paths if not path.is_symlink()]
