"""Stores a file twice, so that it survives damage to either copy.

The file itself keeps its usual format, so other programs can read it. The second copy is in the subdirectory
`copies` and ends with a checksum. An intact second copy always takes precedence, and it is written first. A
power cut between the two writes therefore looks like damage to the file, and is repaired in the same way.
"""

from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from edgekube.lib.filesystem.checked import DamagedFile, read_checked, with_checksum
from edgekube.lib.filesystem.files import has_content, sync_folder, write_atomic, write_erasing

COPIES = "copies"
Validator = Callable[[bytes], object]
"""A function that parses a file. It returns a false value or raises ValueError if the content is invalid."""


def copy_of(path: Path) -> Path:
    """Return the path of a file's second copy."""
    return path.parent / COPIES / path.name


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
