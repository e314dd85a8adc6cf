"""Reads the image archives that `podman save`, `docker save` and `skopeo copy` write.

A docker-archive lists its images in manifest.json, and an oci-archive lists them in index.json. See
https://github.com/moby/docker-image-spec/blob/main/v1.2.md and
https://github.com/opencontainers/image-spec/blob/main/image-layout.md.
"""

import bz2
import gzip
import hashlib
import lzma
import re
import tarfile
import zlib
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from io import BufferedIOBase
from pathlib import Path

import msgspec

from edgekube.lib.formats.decoding import decode_json

CHUNK_BYTES = 1 << 20
MAX_MANIFEST_BYTES = 4 << 20
"""The maximum size of a manifest. Registries have the same limit."""
ZSTD_MAGIC = b"\x28\xb5\x2f\xfd"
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


class DockerImage(msgspec.Struct):
    """An image entry in manifest.json. `config` and `layers` are paths within the archive."""

    config: str = msgspec.field(name="Config")
    layers: list[str] = msgspec.field(name="Layers")
    names: list[str] | None = msgspec.field(name="RepoTags", default=None)


class Blob(msgspec.Struct):
    """A reference to a file in an oci-archive."""

    digest: str
    annotations: dict[str, str] = {}

    @property
    def path(self) -> str:
        """The path of the blob within the archive."""
        return f"blobs/{self.digest.replace(':', '/')}"


class OciIndex(msgspec.Struct):
    """The contents of index.json in an oci-archive."""

    manifests: list[Blob]


class OciManifest(msgspec.Struct):
    """An OCI image manifest, or a multi-architecture index, which has no config and no layers."""

    config: Blob | None = None
    layers: list[Blob] = []


class ImageConfig(msgspec.Struct):
    """The fields of an image configuration that this module uses."""

    architecture: str = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class SavedImage:
    """An image in an archive. `id` and `architecture` are "" for a multi-architecture index."""

    names: tuple[str, ...]
    """The names exactly as they appear in the archive. They may lack a registry."""
    id: str = ""
    architecture: str = ""


def read_decompressed(path: Path) -> Iterator[bytes]:
    """Yield the contents of a file in chunks, decompressing it if necessary.

    Raises:
        OSError: The file cannot be read.
        ValueError: The file is damaged, incomplete or compressed with zstd.
    """
    with path.open("rb") as file:
        head = file.read(6)
    if head.startswith(ZSTD_MAGIC):
        raise ValueError(f"{path} is compressed by zstd; unpack it first: unzstd {path}")
    opener = next((opener for magic, opener in DECOMPRESSORS.items() if head.startswith(magic)), None)
    try:
        with opener(path) if opener else path.open("rb") as file:
            while chunk := file.read(CHUNK_BYTES):
                yield chunk
    except (EOFError, zlib.error, lzma.LZMAError, gzip.BadGzipFile) as error:
        raise ValueError(f"{path} is damaged or incomplete: {error}") from error


def read_image_names(path: Path) -> tuple[str, ...]:
    """Return the names of all images in an image archive.

    Raises:
        ValueError: The file is not an image archive, or it is incomplete.
        OSError: The file cannot be read.
    """
    return tuple(name for image in read_images(path) for name in image.names)


def read_images(path: Path) -> list[SavedImage]:
    """Return the images in an archive.

    Raises:
        ValueError: The file is not an image archive, or it is incomplete.
        OSError: The file cannot be read.
    """
    try:
        with tarfile.open(path) as tar:
            files = set(tar.getnames())
            # Docker writes both files, but only manifest.json has all names of each image.
            if "manifest.json" in files:
                return list(_docker_images(tar, files))
            if "index.json" in files:
                return list(_oci_images(tar, files))
            raise ValueError("the archive has neither manifest.json nor index.json")  # noqa: TRY301 - adds the prefix below
    except (tarfile.TarError, KeyError, ValueError, EOFError, zlib.error, lzma.LZMAError) as error:
        # For a file that is not a tar file, tarfile's error has one line per compression that it tried.
        reason = "it is not a tar file" if "\n" in str(error) else error
        raise ValueError(f"{path} is not an image archive: {reason}") from error


def verify_layers(path: Path) -> None:
    """Read a whole archive, and compare each file with the digest in its name, if it has one.

    Raises:
        ValueError: The archive is damaged.
        OSError: The file cannot be read.
    """
    try:
        with tarfile.open(path) as tar:
            for member in tar:
                file = tar.extractfile(member) if member.isfile() else None
                if file is not None:
                    digest = hashlib.sha256()
                    while chunk := file.read(CHUNK_BYTES):
                        digest.update(chunk)
                    _check_digest(member.name, digest.hexdigest())
    except (tarfile.TarError, EOFError, zlib.error, lzma.LZMAError, gzip.BadGzipFile) as error:
        raise ValueError(f"{path} is damaged: {error}") from error


def _check_digest(name: str, digest: str) -> None:
    if (expected := DIGEST_IN_PATH.search(name)) and expected[1] != digest:
        raise ValueError(f"the content of {name} does not match its digest")


def _docker_images(tar: tarfile.TarFile, files: set[str]) -> Iterator[SavedImage]:
    for image in decode_json(_read(tar, "manifest.json"), list[DockerImage]):
        _require({image.config, *image.layers}, files)
        yield _saved_image(tuple(image.names or ()), _read(tar, image.config))


def _oci_images(tar: tarfile.TarFile, files: set[str]) -> Iterator[SavedImage]:
    for blob in decode_json(_read(tar, "index.json"), OciIndex).manifests:
        names = tuple(blob.annotations[key] for key in NAME_ANNOTATIONS if key in blob.annotations)[:1]
        manifest = decode_json(_read(tar, blob.path), OciManifest)
        if manifest.config is None:
            yield SavedImage(names=names)
        else:
            _require({each.path for each in (manifest.config, *manifest.layers)}, files)
            yield _saved_image(names, _read(tar, manifest.config.path))


def _require(needed: set[str], files: set[str]) -> None:
    if missing := needed - files:
        raise ValueError(f"it is incomplete: {min(missing)} is missing")


def _saved_image(names: tuple[str, ...], config: bytes) -> SavedImage:
    architecture = decode_json(config, ImageConfig).architecture
    return SavedImage(names=names, id=hashlib.sha256(config).hexdigest(), architecture=architecture)


def _read(tar: tarfile.TarFile, name: str) -> bytes:
    file = tar.extractfile(name)
    if file is None:
        raise ValueError(f"{name} is not a file in the archive")
    data = file.read(MAX_MANIFEST_BYTES + 1)
    if len(data) > MAX_MANIFEST_BYTES:
        raise ValueError(f"{name} has more than {MAX_MANIFEST_BYTES} bytes")
    # A container runtime would accept a changed configuration as a different image.
    _check_digest(name, hashlib.sha256(data).hexdigest())
    return data
