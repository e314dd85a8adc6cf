"""Stores files with a checksum, so that a reader notices when an SD card has lost or changed data.

The checksum is the last line of the file, in the form `# crc32:1c291ca3`. PEM and YAML parsers ignore that
line. It protects against accidents, and not against an attacker who can write to the file.

Most components use `StateFile`, which stores one value as JSON. The functions store bytes:

- A *checked* file has a checksum. Use it for data that can be derived again.
- A *mirrored* file keeps its usual format, so other programs can read it. It has a checked second copy in the
  subdirectory `copies`, and survives damage to either file.
- A *checked mirror* is both. Use it if parsing cannot reveal a flipped bit, so that damage to both files is
  still detected.

An intact second copy always takes precedence, and it is written first. A power cut between the two writes
therefore looks like damage to the file, and is repaired in the same way.
"""

import logging
import stat
import zlib
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Generic, TypeVar

import msgspec

from edgekube.lib.errors import EdgekubeError
from edgekube.lib.filesystem.files import (
    has_content,
    sync_folder,
    write_atomic,
    write_changed,
    write_erasing,
    write_unsynced,
)

log = logging.getLogger(__name__)

COPIES = "copies"
Validator = Callable[[bytes], object]
"""A function that parses a file. It returns a false value or raises ValueError if the content is invalid."""
T = TypeVar("T")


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


def write_checked(path: Path, data: bytes) -> None:
    """Replace a file atomically and durably with `data` and its checksum. Only its owner can read it."""
    write_atomic(path, with_checksum(data), mode=0o600)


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


def copy_of(path: Path) -> Path:
    """Return the path of a file's second copy."""
    return path.parent / COPIES / path.name


def mirror_exists(path: Path) -> bool:
    """Return whether a mirrored file or its second copy exists. `Path.exists` would overlook the copy."""
    return path.exists() or copy_of(path).exists()


def read_mirrored(path: Path, is_valid: Validator = bool) -> bytes:
    """Return the content of a file that `write_mirrored` wrote, without repairing anything.

    Args:
        path: The file.
        is_valid: Checks the file itself. It is used only if the second copy is missing or damaged.

    Raises:
        FileNotFoundError: Neither the file nor its copy exists.
        DamagedFile: Neither of them is usable.
        PermissionError: The caller may not read the file.
    """
    with suppress(OSError, DamagedFile):
        return read_checked(copy_of(path))
    return _read_original(path, is_valid)


def _read_original(path: Path, is_valid: Validator) -> bytes:
    """Return the content of a file whose second copy is unusable, or raise the errors of `read_mirrored`."""
    try:
        data = path.read_bytes()
        if is_valid(data):
            return data
    except PermissionError:
        raise
    except (FileNotFoundError, NotADirectoryError) as error:
        if not copy_of(path).exists():
            raise FileNotFoundError(error.errno, error.strerror, str(path)) from error
    except (OSError, ValueError) as error:
        raise DamagedFile(path) from error
    raise DamagedFile(path)


def write_mirrored(path: Path, data: bytes, *, mode: int = 0o600, erase: bool = False) -> list[Path]:
    """Make a file and its second copy hold `data`, and return those that had to be written.

    Args:
        path: The file to write. Missing parent directories are created.
        data: The content. If it needs a checksum of its own, use `write_checked_mirror` and its reader.
        mode: The permissions of the written files.
        erase: Whether to overwrite the previous content on the disk. See `write_erasing`.
    """
    copy = copy_of(path)
    if not copy.parent.is_dir():
        copy.parent.mkdir(parents=True, exist_ok=True)
        sync_folder(path.parent)
    contents = {copy: with_checksum(data), path: data}
    outdated = [file for file, content in contents.items() if not has_content(file, content)]
    for file in outdated:
        (write_erasing if erase else write_atomic)(file, contents[file], mode=mode)
    return outdated


def remove_mirrored(path: Path) -> None:
    """Durably delete a file and its second copy, if they exist."""
    for file in (copy_of(path), path):
        with suppress(FileNotFoundError):
            file.unlink()
            sync_folder(file.parent)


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
    # The copy has two checksums. Verify both, because it looks intact if it is cut off after the first.
    with suppress(OSError, DamagedFile):
        if (data := without_checksum(read_checked(copy_of(path)))) is not None:
            return data
    content = _read_original(path, lambda content: without_checksum(content) is not None)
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


class StateFile(Generic[T]):
    """A small file that holds one value. The methods block.

    Args:
        path: The file.
        kind: The type of the value.
        is_mirrored: Whether to keep a second copy. Use it if the value cannot be derived again.
        is_synced: Whether a write waits for the disk. If not, a power cut may leave the file empty, so a
            damaged file is not a sign of a failing disk and causes no warning. A mirrored file is always
            synced.
    """

    def __init__(
        self, path: Path, kind: type[T], *, is_mirrored: bool = False, is_synced: bool = True
    ) -> None:
        self.path = path
        self._kind = kind
        self._is_mirrored = is_mirrored
        self._is_synced = is_synced
        self.was_damaged = False
        """Whether `load` returned None because the value is lost, and not because it was never saved."""

    def load(self, *, repairs: bool = True) -> T | None:
        """Return the saved value, or None if there is no intact one. `repairs` restores a damaged copy."""
        try:
            data = read_checked_mirror(self.path) if self._is_mirrored else read_checked(self.path)
            value = msgspec.json.decode(data, type=self._kind)
        except (FileNotFoundError, NotADirectoryError):
            return None
        except (DamagedFile, OSError, msgspec.DecodeError) as error:
            level = logging.WARNING if self._is_synced else logging.DEBUG
            log.log(level, "ignoring the state in %s: %s", self.path, error)
            self.was_damaged = True
            return None
        if self._is_mirrored and repairs:
            self._repair()
        return value

    def encode(self, value: T) -> bytes:
        """Return the argument for `write`. Use the two methods to write a mutable value in a thread."""
        return msgspec.json.encode(value, order="deterministic")

    def write(self, data: bytes) -> None:
        """Store the result of `encode`, as `save` does."""
        if self._is_mirrored:
            write_checked_mirror(self.path, data)
        elif self._is_synced:
            write_changed(self.path, with_checksum(data))
        else:
            write_unsynced(self.path, with_checksum(data))

    def save(self, value: T) -> None:
        """Store a value. A synced file is written only if the value changed. Raise OSError on failure."""
        self.write(self.encode(value))

    def _repair(self) -> None:
        try:
            if restored := repair_checked_mirror(self.path):
                log.warning("restored the damaged file %s from its other copy", restored)
        except (DamagedFile, OSError) as error:
            log.warning("cannot restore a damaged copy of %s: %s", self.path, error)
