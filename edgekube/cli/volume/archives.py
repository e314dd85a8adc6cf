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
from contextlib import contextmanager
from pathlib import Path
from typing import IO, Any, Self, cast

from edgekube.cli.volume.requests import VolumeError

DECOMPRESSORS: dict[bytes, Callable[[IO[bytes]], Any]] = {
    b"\x1f\x8b": gzip.open,
    b"\xfd7zXZ": lzma.open,
    b"BZh": bz2.open,
}
BLOCK_BYTES = 1 << 15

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

    def read(self, _size: int = 0) -> bytes:
        if data := next(self._blocks, b""):
            self.write(data)
        return data


def decompressed(file: "io.BufferedReader[Any]") -> Iterator[bytes]:
    """Return the blocks of a file, which may be compressed."""
    start = file.peek()
    source = next((opener(file) for magic, opener in DECOMPRESSORS.items() if start.startswith(magic)), file)
    return iter(lambda: source.read(BLOCK_BYTES), b"")


@contextmanager
def _reading(blocks: Iterator[bytes], write: Write) -> Iterator[tarfile.TarFile]:
    pipe = _Pipe(blocks, write)
    try:
        with tarfile.open(fileobj=cast("IO[bytes]", pipe), mode="r|", tarinfo=_StrictHeader) as archive:
            yield archive
        while pipe.read():
            pass  # A checksum or an error can follow the end of the archive.
    except (
        tarfile.TarError,
        EOFError,
        ValueError,
        OverflowError,
        zlib.error,
        lzma.LZMAError,
        gzip.BadGzipFile,
    ) as error:
        raise VolumeError(f"the data is not a complete tar archive: {error}") from error


def copy_archive(blocks: Iterator[bytes], write: Write) -> None:
    """Copy an archive unchanged. Raise VolumeError unless it is complete."""
    with _reading(blocks, write) as archive:
        archive.getmembers()


def pack(directory: Path, write: Write, *, owner: tuple[int, int] | None) -> None:
    """Write an archive of a directory. `owner` replaces the user and the group of each file."""

    def with_owner(member: tarfile.TarInfo) -> tarfile.TarInfo:
        member.uid, member.gid = owner or (member.uid, member.gid)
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
    with _reading(blocks, lambda _data: None) as archive:
        members = {}
        for member in archive:
            path = _below(root, member.name)
            (path if member.isdir() else path.parent).mkdir(parents=True, exist_ok=True)
            if member.islnk():
                path.hardlink_to(_below(root, member.linkname))
            elif member.isreg() and (content := archive.extractfile(member)):
                with path.open("xb") as file:
                    shutil.copyfileobj(content, file)
            elif not (member.isdir() or member.issym()):
                print(f"Warning: skipped the special file {member.name!r}", file=sys.stderr)
                continue
            members[path] = member
        for path, member in reversed(members.items()):
            if member.issym():
                path.symlink_to(member.linkname)
            else:
                os.utime(path, (member.mtime, member.mtime))
                path.chmod(member.mode & 0o777)
            archive.chown(member, str(path), numeric_owner=True)  # This has an effect only for root.


def _below(root: Path, name: str) -> Path:
    path = (root / name).resolve()
    if not path.is_relative_to(root.resolve()):
        raise VolumeError(f"the node sent the path {name!r}, which is outside the volume")
    return path
