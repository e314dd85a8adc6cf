"""Read text files in /proc, /sys and /etc below a configurable root.

Tests and tools use a different root to inspect a copy of another machine's files.
"""

from collections.abc import Mapping
from pathlib import Path


class SystemFiles:
    """A machine's file system below `root`. Unreadable files are treated as empty."""

    def __init__(self, root: Path) -> None:
        self.root = root

    def path(self, name: str) -> Path:
        """Return the location of the absolute path `name` below the configured root directory."""
        return self.root / name.lstrip("/")

    def text(self, name: str) -> str:
        """Return a file's text without surrounding whitespace or NULs, which end device tree strings."""
        return read(self.path(name))

    def first(self, *names: str) -> str:
        """Return the text of the first non-empty file in `names`, or "" if all are empty."""
        return next((text for name in names if (text := self.text(name))), "")

    def exists(self, name: str) -> bool:
        """Return whether the file exists."""
        return self.path(name).exists()

    def modified_ns(self, name: str) -> int:
        """Return a file's modification time in Unix nanoseconds, or 0 if the file does not exist."""
        try:
            return self.path(name).stat().st_mtime_ns
        except OSError:
            return 0

    def glob(self, pattern: str) -> list[Path]:
        """Return the sorted paths below the root that match a glob pattern."""
        return sorted(self.root.glob(pattern.lstrip("/")))

    def fields(self, name: str, separator: str) -> Mapping[str, str]:
        """Parse a file of `key<separator>value` lines, and strip quotes from the values."""
        pairs = (line.partition(separator) for line in self.text(name).splitlines())
        return {key.strip(): value.strip().strip('"') for key, found, value in pairs if found}


def read(path: Path) -> str:
    """Return a file's text without surrounding whitespace, or "" if it cannot be read."""
    try:
        return path.read_bytes().decode(errors="replace").strip("\0 \t\r\n")
    except OSError:
        return ""


def read_number(path: Path) -> int:
    """Return the decimal or hexadecimal number in a file, or 0 if it contains none."""
    try:
        return int(read(path), 0)
    except ValueError:
        return 0
