"""Detects damage to files that users edit, such as manifests.

Such a file cannot carry a checksum, so its checksum is recorded in a hidden file in the same directory. A
file is damaged if its content has changed without a new modification time.
"""

import contextlib
from hashlib import blake2b
from pathlib import Path

from edgekube.lib.filesystem.checked import DamagedFile, StateFile

CHECKSUMS_FILE = ".checksums"
"""The file that records the modification time, inode and checksum of each file that has been read."""


def read_undamaged(path: Path, *, limit: int = -1) -> bytes:
    """Read a user's file, and record its checksum.

    Args:
        path: The file.
        limit: The maximum number of bytes to read, or -1 to read all.

    Raises:
        DamagedFile: The content has changed since the last call, although the file has not been written.
        OSError: The file cannot be read.
    """
    stat = path.stat()
    with path.open("rb") as file:
        data = file.read(limit)
    version = f"{stat.st_mtime_ns} {stat.st_ino}"
    entry = (version, blake2b(data, digest_size=8).hexdigest())
    checksums = StateFile(path.with_name(CHECKSUMS_FILE), dict[str, tuple[str, str]])
    known = checksums.load() or {}
    if known.get(path.name) != entry:
        if path.name in known and known[path.name][0] == version:
            raise DamagedFile(path)
        known = {name: each for name, each in known.items() if path.with_name(name).exists()}
        # The directory may be read-only, which must not keep its files from being used.
        with contextlib.suppress(OSError):
            checksums.save(known | {path.name: entry})
    return data
