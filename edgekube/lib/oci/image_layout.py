"""Converts image archives into the blobs and manifests that a registry stores.

The result is always an OCI index with one image for each platform. The same archives always give the same
digests, so a registry that already has a layer does not need it again. This module also runs on macOS and
Windows.

See https://github.com/opencontainers/image-spec/blob/main/image-index.md.
"""

import gzip
import hashlib
import posixpath
import tarfile
import tempfile
from collections.abc import Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import IO

import msgspec

from edgekube.lib.oci.manifests import (
    CONFIG_TYPE,
    INDEX_TYPE,
    LAYER_TYPE,
    MANIFEST_TYPE,
    Descriptor,
    Index,
    Manifest,
    Platform,
    digest_of,
)
from edgekube.lib.oci.reference import parse_reference
from edgekube.lib.oci.saved_images import (
    CHUNK_BYTES,
    MissingDecompressor,
    SavedImage,
    check_digest,
    docker_images,
    json_content,
    oci_images,
    read_decompressed,
    read_members,
)

COMPRESSED_TYPES = {b"\x1f\x8b": f"{LAYER_TYPE}+gzip", b"\x28\xb5\x2f\xfd": f"{LAYER_TYPE}+zstd"}
"""The media types of the layers that need no conversion, keyed by their magic bytes."""
GZIP_LEVEL = 6
COMPRESSION_THREADS = 4


@dataclass(frozen=True, slots=True)
class LayoutBlob:
    """An image configuration or a compressed layer in a file."""

    digest: str
    size: int
    path: Path


@dataclass(frozen=True, slots=True)
class LayoutManifest:
    """An encoded image manifest or index."""

    digest: str
    media_type: str
    data: bytes


@dataclass(frozen=True, slots=True)
class ImageLayout:
    """Everything that a registry needs to serve an image, in the order in which to upload it."""

    blobs: tuple[LayoutBlob, ...]
    """The configurations and layers, without duplicates."""
    manifests: tuple[LayoutManifest, ...]
    """One manifest for each platform, followed by the index."""
    platforms: tuple[str, ...]
    """The platforms, such as `linux/arm64` and `linux/arm/v7`."""


@dataclass(frozen=True, slots=True, kw_only=True)
class _Image:
    """An image for one platform in an unpacked archive."""

    names: frozenset[str]
    platform: Platform
    config: LayoutBlob
    layers: tuple[tuple[LayoutBlob, str], ...]
    """Each layer, with the digest that its uncompressed content must have."""


def build_layout(archives: Sequence[Path], folder: Path, *, image: str) -> ImageLayout:
    """Convert docker-archives and oci-archives into one multi-architecture image. This function blocks.

    Args:
        archives: The archives, which may be compressed. Each contributes one or more platforms.
        folder: An existing directory for the blobs. The caller deletes it afterward.
        image: The name of the image to select if an archive contains several images.

    Raises:
        ValueError: An archive is damaged or has no suitable image, or two images have the same platform.
        OSError: A file cannot be read or written.
    """
    images: dict[str, _Image] = {}
    for archive in archives:
        for found in _select(_read_archive(archive, folder), image, archive=archive):
            if images.setdefault(found.platform.name, found).config.digest != found.config.digest:
                raise ValueError(
                    f"{archive} contains a second image for {found.platform.name}. "
                    "Pass only one image for each platform"
                )
    ordered = [images[platform] for platform in sorted(images)]
    layers = {layer.digest: (layer, diff_id) for each in ordered for layer, diff_id in each.layers}
    with ThreadPoolExecutor(COMPRESSION_THREADS) as threads:
        results = threads.map(partial(_compress, folder=folder), layers.values())
        compressed = dict(zip(layers, results, strict=True))
    manifests = [_manifest(each, compressed) for each in ordered]
    entries = tuple(
        Descriptor(MANIFEST_TYPE, manifest.digest, len(manifest.data), each.platform)
        for each, manifest in zip(ordered, manifests, strict=True)
    )
    blobs = [*(each.config for each in ordered), *(blob for _, blob in compressed.values())]
    return ImageLayout(
        blobs=tuple({blob.digest: blob for blob in blobs}.values()),
        manifests=(*manifests, _encode(Index(manifests=entries), INDEX_TYPE)),
        platforms=tuple(sorted(images)),
    )


def _read_archive(archive: Path, folder: Path) -> list[_Image]:
    """Unpack an archive, and return its Linux images. Attestations have the operating system `unknown`."""
    images: dict[str, _Image] = {}
    try:
        files = _unpack(archive, folder)
        documents = {name: _json_content(blob) for name, blob in files.items()}
        # Docker writes both lists. Only manifest.json has all names, and only index.json has all platforms.
        saved = (*docker_images(documents), *oci_images(documents))
        for image in (_image(each, files) for each in saved if each.config.os == "linux"):
            first = images.get(image.config.digest, image)
            images[image.config.digest] = replace(first, names=first.names | image.names)
    except MissingDecompressor:
        raise
    except (tarfile.TarError, ValueError) as error:
        raise ValueError(f"{archive} is not a valid image archive: {error}") from error
    if not images:
        raise ValueError(
            f"{archive} contains no complete Linux image. Create it with `docker save` or `podman save`"
        )
    return list(images.values())


def _unpack(archive: Path, folder: Path) -> dict[str, LayoutBlob]:
    """Copy the files of an archive into `folder` under new names, and return them by their old names."""
    files = {}
    links = {}
    with closing(read_members(archive)) as members:
        for member, content in members:
            name = posixpath.normpath(member.name)
            if content is not None:
                with _new_file(folder) as file:
                    while chunk := content.read(CHUNK_BYTES):
                        file.write(chunk)
                files[name] = _blob(Path(file.name))
            elif member.issym() or member.islnk():
                # Docker stores a layer that occurs twice as a link.
                parent = posixpath.dirname(name) if member.issym() else ""
                links[name] = posixpath.normpath(posixpath.join(parent, member.linkname))
    for name, blob in files.items():
        check_digest(name, blob.digest.removeprefix("sha256:"))
    return files | {name: files[target] for name, target in links.items() if target in files}


def _image(saved: SavedImage, files: Mapping[str, LayoutBlob]) -> _Image:
    layers = [files[path] for path in saved.layer_paths]
    diff_ids = saved.config.rootfs.diff_ids
    if len(diff_ids) != len(layers):
        raise ValueError(f"an image has {len(layers)} layers, but its configuration lists {len(diff_ids)}")
    return _Image(
        names=frozenset(map(_full_name, saved.names)),
        platform=saved.config.platform,
        config=files[saved.config_path],
        layers=tuple(zip(layers, diff_ids, strict=True)),
    )


def _full_name(image: str) -> str:
    """Return the same name for Docker's `myapp:1` and podman's `localhost/myapp:1`."""
    return parse_reference(image.removeprefix("localhost/")).exact


def _select(images: Sequence[_Image], name: str, *, archive: Path) -> Sequence[_Image]:
    """Return the images with this name, or all images if they are the platforms of one other name."""
    if named := [image for image in images if _full_name(name) in image.names]:
        return named
    if len({image.names for image in images}) > 1:
        names = ", ".join(sorted({each for image in images for each in image.names}))
        raise ValueError(
            f"{archive} contains several images ({names}), and none is named {name}. "
            "Use one of these names, or save only one image"
        )
    return images


def _compress(layer: tuple[LayoutBlob, str], *, folder: Path) -> tuple[str, LayoutBlob]:
    """Return the media type and the file of a layer in compressed form."""
    blob, diff_id = layer
    with blob.path.open("rb") as original:
        head = original.read(4)
    for magic, media_type in COMPRESSED_TYPES.items():
        if head.startswith(magic):
            return media_type, blob
    checksum = hashlib.sha256()
    with _new_file(folder) as file, gzip.GzipFile("", "wb", GZIP_LEVEL, file, mtime=0) as compressor:
        for chunk in read_decompressed(blob.path):
            checksum.update(chunk)
            compressor.write(chunk)
    if f"sha256:{checksum.hexdigest()}" != diff_id:
        raise ValueError(f"the layer {diff_id} does not match its digest. Save the image again")
    blob.path.unlink()
    return f"{LAYER_TYPE}+gzip", _blob(Path(file.name))


def _manifest(image: _Image, compressed: Mapping[str, tuple[str, LayoutBlob]]) -> LayoutManifest:
    layers = (compressed[layer.digest] for layer, _ in image.layers)
    manifest = Manifest(
        config=Descriptor(CONFIG_TYPE, image.config.digest, image.config.size),
        layers=tuple(Descriptor(media_type, blob.digest, blob.size) for media_type, blob in layers),
    )
    return _encode(manifest, MANIFEST_TYPE)


def _encode(document: Index | Manifest, media_type: str) -> LayoutManifest:
    data = msgspec.json.encode(document)
    return LayoutManifest(digest_of(data), media_type, data)


def _new_file(folder: Path) -> IO[bytes]:
    return tempfile.NamedTemporaryFile(dir=folder, delete=False)


def _blob(path: Path) -> LayoutBlob:
    with path.open("rb") as file:
        digest = hashlib.file_digest(file, "sha256").hexdigest()
        return LayoutBlob(f"sha256:{digest}", path.stat().st_size, path)


def _json_content(blob: LayoutBlob) -> bytes:
    with blob.path.open("rb") as file:
        return json_content(file, blob.size)
