"""Stores files with a checksum, so that a reader notices when an SD card has lost or changed data.

The checksum is the last line of the file, in the form `# crc32:1c291ca3`. PEM and YAML parsers ignore that
line. It protects against accidents, and not against an attacker who can write to the file.
"""

import zlib
from pathlib import Path

from edgekube.lib.errors import EdgekubeError
from edgekube.lib.filesystem.files import write_atomic


class DamagedFile(EdgekubeError):
    """The file at `path` is empty, truncated or changed."""

    def __init__(self, path: Path) -> None:
        super().__init__(f"{path} is damaged: its content does not match its checksum")
        self.path = path


def with_checksum(data: bytes) -> bytes:
    """Return `data` followed by a line with its checksum."""
    return b"%b\n# crc32:%08x\n" % (data, zlib.crc32(data))


def without_checksum(content: bytes) -> bytes | None:
    """Return the data from which `with_checksum` built `content`, or None if `content` is damaged."""
    data = content[: -len(with_checksum(b""))]
    return data if with_checksum(data) == content else None


def write_checked(path: Path, data: bytes, *, mode: int = 0o600) -> None:
    """Replace a file atomically and durably with `data` and its checksum.

    Args:
        path: The file to write. Missing parent directories are created.
        mode: The permissions of the new file.
    """
    write_atomic(path, with_checksum(data), mode=mode)


def read_checked(path: Path) -> bytes:
    """Return the data that `write_checked` stored in a file.

    Raises:
        DamagedFile: The content does not match its checksum.
        OSError: The file is missing (FileNotFoundError) or cannot be read.
    """
    data = without_checksum(path.read_bytes())
    if data is None:
        raise DamagedFile(path)
    return data
