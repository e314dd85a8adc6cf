"""Text files of /proc, /sys and /etc, read below a root: tests and tools look at other machines' trees."""

from collections.abc import Mapping
from pathlib import Path


class SystemFiles:
    """A machine's file system below `root`. A file that cannot be read reads as empty."""

    def __init__(self, root: Path) -> None:
        self.root = root

    def path(self, name: str) -> Path:
        """Return the path of `name` (absolute) below the root."""
        return self.root / name.lstrip("/")

    def text(self, name: str) -> str:
        """Return a file's text without surrounding white space and NULs (device tree strings end in one)."""
        try:
            return self.path(name).read_bytes().decode(errors="replace").strip("\0 \t\r\n")
        except OSError:
            return ""

    def first(self, *names: str) -> str:
        """Return the first text that is not empty."""
        return next((text for name in names if (text := self.text(name))), "")

    def exists(self, name: str) -> bool:
        """Tell whether the file exists."""
        return self.path(name).exists()

    def modified_ns(self, name: str) -> int:
        """Return when a file was last changed, Unix nanoseconds; 0 if there is none."""
        try:
            return self.path(name).stat().st_mtime_ns
        except OSError:
            return 0

    def glob(self, pattern: str) -> list[Path]:
        """Return the paths that match, sorted."""
        return sorted(self.root.glob(pattern.lstrip("/")))

    def fields(self, name: str, separator: str) -> Mapping[str, str]:
        """Parse a file of `key<separator>value` lines; quotes around values are dropped."""
        pairs = (line.partition(separator) for line in self.text(name).splitlines())
        return {key.strip(): value.strip().strip('"') for key, found, value in pairs if found}


def read(path: Path) -> str:
    """Return a file's text stripped, "" if it cannot be read."""
    try:
        return path.read_text(errors="replace").strip("\0 \t\r\n")
    except OSError:
        return ""


def read_number(path: Path) -> int:
    """Return a file's decimal or 0x… number, 0 if it has none."""
    try:
        return int(read(path), 0)
    except ValueError:
        return 0
