"""Stores a file twice (see `mirrored`), with a checksum in the file itself too (see `checked`).

Use this if parsing cannot reveal a flipped bit. Damage to both copies is then still detected.
"""

import stat
from pathlib import Path

from edgekube.lib.filesystem.checked import with_checksum, without_checksum
from edgekube.lib.filesystem.files import has_content, write_atomic
from edgekube.lib.filesystem.mirrored import copy_of, read_mirrored, write_mirrored


def write_checked_mirror(path: Path, data: bytes, *, mode: int = 0o600, erase: bool = False) -> list[Path]:
    """Store `data` and its checksum with `write_mirrored`, and return the files that had to be written."""
    return write_mirrored(path, with_checksum(data), mode=mode, erase=erase)


def read_checked_mirror(path: Path) -> bytes:
    """Return the data that `write_checked_mirror` stored, without repairing anything.

    Raises:
        FileNotFoundError: Neither the file nor its copy exists.
        DamagedFile: Neither of them is intact.
        PermissionError: The caller may not read the file.
    """
    content = read_mirrored(path, lambda content: without_checksum(content) is not None)
    return without_checksum(content) or b""


def repair_checked_mirror(path: Path) -> Path | None:
    """Restore a file from its copy, or the copy from the file.

    Returns:
        The path that was restored, or None if both were intact.

    Raises:
        FileNotFoundError: Neither the file nor its copy exists.
        DamagedFile: Neither of them is intact.
        OSError: The damaged file cannot be replaced.
    """
    content = with_checksum(read_checked_mirror(path))
    expected = {path: content, copy_of(path): with_checksum(content)}
    intact = [file for file, data in expected.items() if has_content(file, data)]
    # If neither matches, another process has just replaced both, and its data must not be overwritten.
    if len(intact) != 1:
        return None
    (damaged,) = expected.keys() - intact
    write_atomic(damaged, expected[damaged], mode=stat.S_IMODE(intact[0].stat().st_mode))
    return damaged
