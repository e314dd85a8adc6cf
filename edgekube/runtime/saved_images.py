"""
Reads the image archives that `podman save`, `docker save` and `skopeo copy` write.

Either manifest.json lists images (docker-archive), or index.json does (oci-archive).
(https://github.com/moby/docker-image-spec/blob/main/v1.2.md,
https://github.com/opencontainers/image-spec/blob/main/image-layout.md)
"""

import bz2
import gzip
import hashlib
import lzma
import tarfile
import zlib
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from io import BufferedIOBase
from pathlib import Path

import msgspec

from edgekube.lib.formats.decoding import decode_json

PIECE = 1 << 20
MANIFEST_LIMIT = 4 << 20
"""Bytes of a manifest; registries allow no more either."""
ZSTD = b"\x28\xb5\x2f\xfd"
UNPACKERS: Mapping[bytes, Callable[[Path], BufferedIOBase]] = {
    b"\x1f\x8b": gzip.GzipFile,
    b"BZh": bz2.BZ2File,
    b"\xfd7zXZ\0": lzma.LZMAFile,
}
"""How to open files that begin like this."""
NAMES = ("io.containerd.image.name", "org.opencontainers.image.ref.name")
"""Annotations with an image's name, the fullest first."""


class DockerImage(msgspec.Struct):
    """An image in manifest.json, with paths in the archive."""

    config: str = msgspec.field(name="Config")
    layers: list[str] = msgspec.field(name="Layers")
    names: list[str] | None = msgspec.field(name="RepoTags", default=None)


class Blob(msgspec.Struct):
    """A reference to a file in an oci-archive."""

    digest: str
    annotations: dict[str, str] = {}

    @property
    def path(self) -> str:
        """Where it is in the archive."""
        return f"blobs/{self.digest.replace(':', '/')}"


class OciIndex(msgspec.Struct):
    """index.json."""

    manifests: list[Blob]


class OciManifest(msgspec.Struct):
    """An image, or an index of one for several architectures: that has neither config nor layers."""

    config: Blob | None = None
    layers: list[Blob] = []


class ImageConfig(msgspec.Struct):
    """The part of an image's configuration that is needed here."""

    architecture: str = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class SavedImage:
    """An image in an archive. `id` and `architecture` are "" for an index of several architectures."""

    names: tuple[str, ...]
    """The names as the archive spells them, which may be without a registry."""
    id: str = ""
    architecture: str = ""


def unpacked(path: Path) -> Iterator[bytes]:
    """Yield a file's content in pieces, decompressed if it is compressed; raises OSError, ValueError."""
    with path.open("rb") as file:
        head = file.read(6)
    if head.startswith(ZSTD):
        raise ValueError(f"{path} is compressed by zstd; unpack it first: unzstd {path}")
    opener = next((opener for magic, opener in UNPACKERS.items() if head.startswith(magic)), None)
    try:
        with opener(path) if opener else path.open("rb") as file:
            while piece := file.read(PIECE):
                yield piece
    except (EOFError, zlib.error, lzma.LZMAError, gzip.BadGzipFile) as error:
        raise ValueError(f"{path} is damaged or incomplete: {error}") from error


def read_image_names(path: Path) -> tuple[str, ...]:
    """Return the names of all images in an archive. Raises as `read_images` does."""
    return tuple(name for image in read_images(path) for name in image.names)


def read_images(path: Path) -> list[SavedImage]:
    """
    Return the images in an archive.

    Raises:
        ValueError: The file is not an image archive, or it is incomplete.
        OSError: The file cannot be read.
    """
    try:
        with tarfile.open(path) as tar:
            files = set(tar.getnames())
            # Docker writes both lists, and manifest.json has all names of each image.
            if "manifest.json" in files:
                return list(_docker_images(tar, files))
            if "index.json" in files:
                return list(_oci_images(tar, files))
            raise ValueError("it has neither manifest.json nor index.json")  # noqa: TRY301 - gets the same prefix
    except (tarfile.TarError, KeyError, ValueError, EOFError, zlib.error, lzma.LZMAError) as error:
        # What tarfile says of other files has a line for each compression it tried.
        reason = "it is not a tar file" if "\n" in str(error) else error
        raise ValueError(f"{path} is not an image archive: {reason}") from error


def _docker_images(tar: tarfile.TarFile, files: set[str]) -> Iterator[SavedImage]:
    for image in decode_json(_read(tar, "manifest.json"), list[DockerImage]):
        _require({image.config, *image.layers}, files)
        yield _saved_image(tuple(image.names or ()), _read(tar, image.config))


def _oci_images(tar: tarfile.TarFile, files: set[str]) -> Iterator[SavedImage]:
    for blob in decode_json(_read(tar, "index.json"), OciIndex).manifests:
        names = tuple(blob.annotations[key] for key in NAMES if key in blob.annotations)[:1]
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
        raise ValueError(f"{name} is not a file")
    data = file.read(MANIFEST_LIMIT + 1)
    if len(data) > MANIFEST_LIMIT:
        raise ValueError(f"{name} has more than {MANIFEST_LIMIT} bytes")
    return data
