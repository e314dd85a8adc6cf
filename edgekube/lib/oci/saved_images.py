"""Reads the image archives that `podman save`, `docker save` and `skopeo copy` write.

A docker-archive lists its images in manifest.json, and an oci-archive lists them in index.json. See
https://github.com/moby/docker-image-spec/blob/main/v1.2.md and
https://github.com/opencontainers/image-spec/blob/main/image-layout.md.
"""

import bz2
import errno
import gzip
import hashlib
import lzma
import os
import posixpath
import re
import shutil
import socket
import subprocess
import sys
import tarfile
import zlib
from collections.abc import Callable, Generator, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager
from dataclasses import dataclass
from io import BufferedIOBase
from pathlib import Path
from typing import IO, cast

import msgspec

from edgekube.lib.debian_packages import install_command
from edgekube.lib.formats.decoding import decode_json
from edgekube.lib.oci.manifests import ImageConfiguration

CHUNK_BYTES = 1 << 20
MAX_MANIFEST_BYTES = 4 << 20
"""The maximum size of a manifest. Registries have the same limit."""
MAX_SILENCE_SECONDS = 120.0
MAX_METADATA_BYTES = 32 << 20
"""The maximum total size of the JSON files in an archive, which are held in memory."""
MAX_MANIFESTS = 1000
"""The maximum number of manifests and indexes that are read from one archive."""
PROGRAMS = {b"\x28\xb5\x2f\xfd": "zstd", b"\x50\x2a\x4d\x18": "zstd", b"\x04\x22\x4d\x18": "lz4"}
"""The programs for the formats that Python cannot decompress, keyed by the format's magic bytes.

Each program has a Debian package of the same name. The second entry is for files that pzstd wrote.
"""
DECOMPRESSORS: Mapping[bytes, Callable[[Path], BufferedIOBase]] = {
    b"\x1f\x8b": gzip.GzipFile,
    b"BZh": bz2.BZ2File,
    b"\xfd7zXZ\0": lzma.LZMAFile,
}
"""The function that opens each compression format, keyed by the format's magic bytes."""
NAME_ANNOTATIONS = ("io.containerd.image.name", "org.opencontainers.image.ref.name")
"""The annotations that can hold an image's name, with the most complete name first."""
DIGEST_IN_PATH = re.compile(r"([0-9a-f]{64})[^/]*$")
"""Matches the name of a file in an archive that is named after the SHA-256 digest of its content."""


class MissingDecompressor(ValueError):
    """The program that decompresses an archive is not installed."""

    def __init__(self, program: str) -> None:
        super().__init__(
            f"the archive is compressed with {program}, which is not installed. "
            f"Install it with: {install_command(program)}"
        )
        self.program = program


class _DockerImage(msgspec.Struct):
    """An image entry in manifest.json. `config` and `layers` are paths within the archive."""

    config: str = msgspec.field(name="Config")
    layers: list[str] = msgspec.field(name="Layers")
    names: list[str] | None = msgspec.field(name="RepoTags", default=None)


class _Blob(msgspec.Struct):
    """A reference to a file in an oci-archive."""

    digest: str
    annotations: dict[str, str] = {}

    @property
    def names(self) -> tuple[str, ...]:
        """The most complete image name in the annotations, or () if they have none."""
        return tuple(self.annotations[key] for key in NAME_ANNOTATIONS if key in self.annotations)[:1]

    @property
    def path(self) -> str:
        """The path of the blob within the archive."""
        return f"blobs/{self.digest.replace(':', '/')}"


class _OciDocument(msgspec.Struct):
    """A manifest or an index in an oci-archive. Docker can write null instead of an empty list."""

    manifests: list[_Blob] | None = None
    config: _Blob | None = None
    layers: list[_Blob] | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class SavedImage:
    """An image for one platform in an archive. The paths are those within the archive."""

    names: tuple[str, ...]
    """The names exactly as they appear in the archive. They may lack a registry."""
    id: str
    config: ImageConfiguration
    config_path: str
    layer_paths: tuple[str, ...]


def read_decompressed(path: Path) -> Iterator[bytes]:
    """Yield the contents of a file in chunks, decompressing it if necessary.

    Raises:
        OSError: The file cannot be read.
        ValueError: The file is damaged or incomplete.
        MissingDecompressor: The program for the file's compression format is not installed.
    """
    with _open(path) as (file, _):
        while chunk := file.read(CHUNK_BYTES):
            yield chunk


@contextmanager
def _open(path: Path) -> Iterator[tuple[IO[bytes], bool]]:
    """Provide the decompressed contents of a file, and whether the file is compressed."""
    with path.open("rb", buffering=0) as file:
        head = file.read(6)
        if program := PROGRAMS.get(head[:4]):
            file.seek(0)
            with _decompress_with(program, file, path=path) as output:
                yield output, True
            return
    opener = next((opener for magic, opener in DECOMPRESSORS.items() if head.startswith(magic)), None)
    try:
        with opener(path) if opener else path.open("rb") as contents:
            yield cast("IO[bytes]", contents), opener is not None
    except (EOFError, zlib.error, lzma.LZMAError, gzip.BadGzipFile) as error:
        raise ValueError(f"{path} is damaged or incomplete: {error}") from error


@contextmanager
def _decompress_with(program: str, file: IO[bytes], *, path: Path) -> Iterator[IO[bytes]]:
    reader, writer = socket.socketpair()  # Unlike a pipe, a socket can have a timeout.
    reader.settimeout(MAX_SILENCE_SECONDS)
    with reader, writer, reader.makefile("rb") as output:
        if shutil.which(program) is None:
            raise MissingDecompressor(program)
        process = subprocess.Popen(  # noqa: S603 - the program is one of PROGRAMS
            (*_launcher(), program, "-dcq"), stdin=file, stdout=writer.fileno(), stderr=subprocess.PIPE
        )
        writer.close()
        with process:
            try:
                yield output
                while output.read(CHUNK_BYTES):
                    pass
                message = " ".join(process.communicate()[1].decode(errors="replace").split())
            finally:
                process.kill()
    if process.returncode < 0:
        raise OSError(errno.EINTR, f"{program} was terminated by signal {-process.returncode}")
    if process.returncode:
        raise ValueError(f"{path} is damaged or incomplete: {message}")


def _launcher() -> tuple[str, ...]:
    """Make a decompressor expendable on a node. The CLI also reads archives on other systems."""
    if sys.platform != "linux":
        return ()
    from edgekube.lib.process.expendable import FOLDER, URGENT  # noqa: PLC0415 - works only on Linux

    return URGENT if os.access(FOLDER, os.F_OK) else ()


def read_members(path: Path) -> Generator[tuple[tarfile.TarInfo, IO[bytes] | None]]:
    """Yield each member of an archive in one pass, with its contents if it is a regular file."""
    with _open(path) as (file, is_compressed):
        try:
            tar = tarfile.open(fileobj=file, mode="r|" if is_compressed else "r:")  # noqa: SIM115 - closed below
        except tarfile.ReadError as error:
            raise tarfile.ReadError("it is not a tar file") from error
        with tar:
            for member in tar:
                yield member, tar.extractfile(member) if member.isfile() else None


def read_image_names(path: Path) -> tuple[str, ...]:
    """Return the names of all images in an image archive.

    Raises:
        ValueError: The file is not an image archive, or it is incomplete.
        OSError: The file cannot be read.
    """
    return tuple(dict.fromkeys(name for image in read_images(path) for name in image.names))


def read_images(path: Path) -> list[SavedImage]:
    """Return the images in an archive.

    Raises:
        ValueError: The file is not an image archive, or it is incomplete.
        OSError: The file cannot be read.
    """
    try:
        files = _read_metadata(path)
        # Docker writes both files, but only manifest.json has all names of each image.
        if "manifest.json" in files:
            return list(docker_images(files))
        if "index.json" in files:
            return list(oci_images(files))
    except MissingDecompressor:
        raise
    except (tarfile.TarError, ValueError) as error:
        raise ValueError(f"{path} is not an image archive: {error}") from error
    raise ValueError(f"{path} is not an image archive: the archive has neither manifest.json nor index.json")


def _read_metadata(path: Path) -> dict[str, bytes]:
    """Return the files of an archive by name, with the contents of the JSON files and b"" for all others.

    The manifest usually comes last, and a compressed archive cannot be rewound cheaply.
    """
    files = {}
    total_bytes = 0
    with closing(read_members(path)) as members:
        for member, file in members:
            data = b"" if file is None else json_content(file, member.size)
            total_bytes += len(data)
            if total_bytes > MAX_METADATA_BYTES:
                raise ValueError(f"its JSON files have more than {MAX_METADATA_BYTES} bytes")
            files[posixpath.normpath(member.name)] = data
    return files


def json_content(file: IO[bytes], size: int) -> bytes:
    """Return the content of a file that can be a manifest or a configuration, and b"" for other files."""
    head = file.read(16)
    return (
        head + file.read() if size <= MAX_MANIFEST_BYTES and head.lstrip().startswith((b"{", b"[")) else b""
    )


def verify_layers(path: Path) -> None:
    """Read a whole archive, and compare each file with the digest in its name, if it has one.

    Raises:
        ValueError: The archive is damaged.
        OSError: The file cannot be read.
    """
    try:
        with closing(read_members(path)) as members:
            for member, file in members:
                if file is not None:
                    digest = hashlib.sha256()
                    while chunk := file.read(CHUNK_BYTES):
                        digest.update(chunk)
                    check_digest(member.name, digest.hexdigest())
    except tarfile.TarError as error:
        raise ValueError(f"{path} is damaged: {error}") from error


def check_digest(name: str, digest: str) -> None:
    """Raise ValueError if the name of a file in an archive contains another hexadecimal SHA-256 digest."""
    if (expected := DIGEST_IN_PATH.search(name)) and expected[1] != digest:
        raise ValueError(f"the content of {name} does not match its digest")


def docker_images(files: Mapping[str, bytes]) -> Iterator[SavedImage]:
    """Yield the images in manifest.json. `files` has the `json_content` of each file in the archive."""
    if "manifest.json" in files:
        for image in decode_json(_read(files, "manifest.json"), list[_DockerImage]):
            yield _saved_image(files, (image.config, *image.layers), names=tuple(image.names or ()))


def oci_images(files: Mapping[str, bytes]) -> Iterator[SavedImage]:
    """Yield the images below index.json. `files` has the `json_content` of each file in the archive."""
    pending: list[tuple[str, tuple[str, ...], int]] = [("index.json", (), 0)]
    for _ in range(MAX_MANIFESTS):
        if not pending:
            return
        path, names, depth = pending.pop(0)
        # A nested index lists all platforms, but Docker saves only those that it has.
        is_required = depth == 1 and "manifest.json" not in files
        if path not in files and not is_required:
            continue
        document = decode_json(_read(files, path), _OciDocument)
        pending += [(entry.path, names or entry.names, depth + 1) for entry in document.manifests or ()]
        if document.config is not None:
            paths = [each.path for each in (document.config, *(document.layers or ()))]
            if is_required or all(each in files for each in paths):
                yield _saved_image(files, paths, names=names)
    raise ValueError(f"it has more than {MAX_MANIFESTS} manifests")


def _saved_image(files: Mapping[str, bytes], paths: Sequence[str], *, names: tuple[str, ...]) -> SavedImage:
    config_path, *layer_paths = (posixpath.normpath(path) for path in paths)
    _require(set(layer_paths), files)
    config = _read(files, config_path)
    return SavedImage(
        names=names,
        id=hashlib.sha256(config).hexdigest(),
        config=decode_json(config, ImageConfiguration),
        config_path=config_path,
        layer_paths=tuple(layer_paths),
    )


def _require(needed: set[str], files: Mapping[str, bytes]) -> None:
    if missing := needed - files.keys():
        raise ValueError(f"it is incomplete: {min(missing)} is missing")


def _read(files: Mapping[str, bytes], name: str) -> bytes:
    _require({name}, files)
    data = files[name]
    if not data:
        raise ValueError(f"{name} is not a JSON file of at most {MAX_MANIFEST_BYTES} bytes")
    # A container runtime would accept a changed configuration as a different image.
    check_digest(name, hashlib.sha256(data).hexdigest())
    return data
