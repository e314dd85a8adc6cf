"""Read, write and unpack tar archives on the user's computer, which may not have GNU tar."""

import bz2
import gzip
import io
import lzma
import os
import shutil
import sys
import tarfile
import zlib
from collections.abc import Callable, Iterator
from functools import partial
from itertools import dropwhile
from pathlib import Path, PureWindowsPath
from typing import IO, Any, Self, cast

from edgekube.cli.terminal import warn
from edgekube.cli.volume.requests import VolumeError
from edgekube.lib.formats.integers import MAX_INT64

DECOMPRESSORS: dict[bytes, Callable[[IO[bytes]], Any]] = {
    b"\x1f\x8b": gzip.open,
    b"\xfd7zXZ": lzma.open,
    b"BZh": bz2.open,
}
BLOCK_BYTES = 1 << 15
MAX_HEADER_BYTES = 4 << 20
"""The limit for the name, the attributes and the sparse map of one file, which tarfile reads into memory."""
MAX_DEFERRED_BYTES = 256 << 20
MAX_RESERVE_BYTES = 1 << 30
ENTRY_BYTES = 400
"""The approximate memory of a deferred directory or link, in addition to its text."""

Write = Callable[[bytes], object]


class _StrictHeader(tarfile.TarInfo):
    """Makes a missing or damaged header an error. By default, it counts as the end of the archive."""

    @classmethod
    def fromtarfile(cls, archive: tarfile.TarFile) -> Self:
        try:
            return super().fromtarfile(archive)
        except tarfile.EOFHeaderError:  # type: ignore[attr-defined]
            raise
        except tarfile.HeaderError as error:
            raise tarfile.ReadError(str(error)) from error


class _Pipe:
    """A file that reads from `blocks`, and passes everything that is read or written to `write`."""

    def __init__(self, blocks: Iterator[bytes], write: Write) -> None:
        self._blocks = blocks
        self.write = write
        self.limit = MAX_HEADER_BYTES
        self._position = 0

    def read(self, _size: int = 0) -> bytes:
        if self._position > self.limit:
            raise tarfile.ReadError("a header is too large")
        if data := next(self._blocks, b""):
            self._position += len(data)
            self.write(data)
        return data


def decompressed(file: "io.BufferedReader[Any]") -> Iterator[bytes]:
    """Return the blocks of a file, which may be compressed."""
    start = file.peek()
    source = next((opener(file) for magic, opener in DECOMPRESSORS.items() if start.startswith(magic)), file)
    return iter(lambda: source.read(BLOCK_BYTES), b"")


def _read(
    blocks: Iterator[bytes], write: Write, *, visit: Callable[[tarfile.TarFile, tarfile.TarInfo], None]
) -> None:
    """Pass each member of an archive to `visit`. The memory use does not depend on the archive."""
    pipe = _Pipe(blocks, write)
    try:
        with tarfile.open(fileobj=cast("IO[bytes]", pipe), mode="r|", tarinfo=_StrictHeader) as archive:
            while member := archive.next():
                pipe.limit = archive.offset + MAX_HEADER_BYTES
                visit(archive, member)
                archive.members.clear()  # type: ignore[attr-defined]
                archive.pax_headers = {}
        pipe.limit = MAX_INT64
        while pipe.read():
            pass  # A checksum or an error can follow the end of the archive.
    except (
        tarfile.TarError,
        EOFError,
        ValueError,
        OverflowError,
        RecursionError,
        zlib.error,
        lzma.LZMAError,
        gzip.BadGzipFile,
    ) as error:
        raise VolumeError(f"the data is not a complete tar archive: {error}") from error


def copy_archive(blocks: Iterator[bytes], write: Write) -> None:
    """Copy an archive unchanged. Raise VolumeError unless it is complete."""
    _read(blocks, write, visit=lambda _archive, _member: None)


def pack(directory: Path, write: Write, *, owner: tuple[int, int] | None) -> None:
    """Write an archive of a directory. `owner` replaces the user and the group of each file."""

    def with_owner(member: tarfile.TarInfo) -> tarfile.TarInfo:
        member.uid, member.gid = owner or (member.uid, member.gid)
        if member.name == ".":
            member.mode |= 0o777  # As in a new volume. An exported directory would lock the app out.
        return member

    pipe = cast("IO[bytes]", _Pipe(iter(()), write))
    with tarfile.open(fileobj=pipe, mode="w|", bufsize=BLOCK_BYTES) as archive:
        archive.add(directory.resolve(), ".", filter=with_owner)


def unpack(blocks: Iterator[bytes], root: Path) -> None:
    """Unpack the archive of an untrusted node into a new directory, without special files or setuid bits.

    Symbolic links are created after all directories and files, so nothing can be written through them. The
    filters of tarfile are no alternative, because Debian 12 lacks them.
    """
    root.mkdir()
    deferred: list[Callable[[], None]] = []
    deferred_bytes = 0

    def create(archive: tarfile.TarFile, member: tarfile.TarInfo) -> None:
        nonlocal deferred_bytes
        path = _below(root, member.name)
        require_space(root, member.size)
        (path if member.isdir() else path.parent).mkdir(parents=True, exist_ok=True)
        link = member.linkname if member.issym() else None
        finish = partial(
            _finish, str(path), link, mode=member.mode, mtime=member.mtime, owner=(member.uid, member.gid)
        )
        if member.islnk():
            path.hardlink_to(_below(root, member.linkname))
        elif member.isreg() and (content := archive.extractfile(member)):
            with path.open("xb") as file:
                shutil.copyfileobj(content, file)
            finish()
        elif member.isdir() or member.issym():
            if link and not _stays_inside(link, len(path.relative_to(root.resolve()).parts) - 1):
                finish = partial(_skip_link, str(path), link, name=member.name)
            deferred.append(finish)
            deferred_bytes += ENTRY_BYTES + len(repr(finish))
            if deferred_bytes > MAX_DEFERRED_BYTES:
                raise VolumeError("the volume has too many directories and links. Export it to a .tar file")
        else:
            warn(f"skipped the special file {member.name!r}")

    _read(blocks, lambda _data: None, visit=create)
    for finish in reversed(deferred):
        finish()


def require_space(folder: Path, size: int) -> None:
    """Raise VolumeError unless 1 GiB or 5% of the disk stays free after `size` more bytes."""
    usage = shutil.disk_usage(folder)
    if usage.free - size < min(MAX_RESERVE_BYTES, usage.total // 20):
        raise VolumeError("the export would fill the disk. Free some space, or export to another disk")


def _stays_inside(link: str, depth: int) -> bool:
    """Return whether a link that is `depth` directories below the root cannot lead out of it."""
    target = PureWindowsPath(link)  # This class recognizes the separators and roots of all systems.
    # After a name, which may be another link, ".." could lead anywhere.
    names = list(dropwhile(lambda part: part == "..", target.parts))
    is_relative = not target.anchor and "\\" not in link
    return is_relative and ".." not in names and len(target.parts) - len(names) <= depth


def _skip_link(path: str, link: str, *, name: str) -> None:
    if os.path.lexists(path):
        raise VolumeError(f"the node sent {name!r} both as a link and as another file")
    warn(
        f"skipped the link {name!r} to {link!r}, which may point outside the copy. "
        "To keep it, export to a .tar file"
    )


def _finish(path: str, link: str | None, *, mode: int, mtime: float, owner: tuple[int, int]) -> None:
    """Create a symbolic link, or set the time and the mode of another file. Root also sets the owner."""
    try:
        if link is not None:
            Path(path).symlink_to(link)
        else:
            os.utime(path, (mtime, mtime))
            Path(path).chmod(mode & 0o777)
        if sys.platform != "win32" and os.geteuid() == 0:
            os.lchown(path, *owner)
    except (ValueError, OverflowError) as error:
        raise VolumeError(f"the node sent invalid attributes for {path!r}: {error}") from error


def _below(root: Path, name: str) -> Path:
    path = (root / name).resolve()
    if not path.is_relative_to(root.resolve()):
        raise VolumeError(f"the node sent the path {name!r}, which is outside the volume")
    return path
