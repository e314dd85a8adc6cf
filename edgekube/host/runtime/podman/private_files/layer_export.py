"""Turns an unpacked image layer back into the tar file from which podman unpacked it.

Podman saves the bytes between the files of each layer, such as the tar headers, in the format of
https://github.com/vbatts/tar-split. Its API can only export whole images, which would write every layer of an
image to the disk twice in order to get one of them.
"""

import gzip
import os
import shutil
import zlib
from dataclasses import dataclass
from pathlib import Path
from typing import IO

import msgspec

from edgekube.host.runtime.podman.private_files.catalog import Catalog, read_catalog
from edgekube.host.runtime.podman.private_files.paths import StoragePaths
from edgekube.lib.filesystem.beneath import open_beneath, open_regular
from edgekube.lib.filesystem.files import closing_descriptor
from edgekube.lib.formats.decoding import MalformedData, decode_json
from edgekube.lib.oci.reference import ImageReference

MAX_LINE_BYTES = 4 << 20
SEGMENT = 2
"""The type of an entry whose payload is a part of the tar file. The other entries name a file."""


class _Entry(msgspec.Struct):
    type: int
    name: str = ""
    name_raw: bytes = b""
    """The name, if it is not valid UTF-8."""
    size: int = 0
    payload: bytes | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class LocalLayer:
    """A layer in podman's storage. `size` is that of the uncompressed tar file."""

    diff_id: str
    size: int
    files: Path
    tar_headers: Path


@dataclass(frozen=True, slots=True, kw_only=True)
class LocalImage:
    """A pushed image in podman's storage. `digest` is that of its index on the server."""

    digest: str
    layers: tuple[LocalLayer, ...]


def read_local_images(paths: StoragePaths, reference: ImageReference) -> list[LocalImage]:
    """Return the pushed images from the same namespace as `reference`, with the most recent pull first."""
    index = (read_catalog(paths.catalog) or Catalog()).index
    prefix = f"{reference.repository.rpartition('/')[0]}/"
    found: list[tuple[str, LocalImage]] = []
    for image_id, entry in index.images.items():
        names = [name for name in entry.get("names") or () if name.startswith(prefix)]
        keys = index.layers_of(image_id)
        if not names or not keys:
            continue
        layers = tuple(
            LocalLayer(
                diff_id=index.layers[key]["diff-digest"],
                size=index.layers[key].get("diff-size", 0),
                files=paths.layers / key / "diff",
                tar_headers=paths.tar_headers(key),
            )
            for key in keys
        )
        digest = names[0].rpartition(":")[2].replace("-", ":")
        # The time in the image itself is that of its build, which reproducible builds set to 1970.
        pulled_at = index.layers[keys[0]].get("created", "")
        found.append((pulled_at, LocalImage(digest=digest, layers=layers)))
    return [image for _, image in sorted(found, key=lambda pair: pair[0], reverse=True)]


def export_layer(files: Path, tar_headers: Path, *, output: IO[bytes], size: int) -> None:
    """Write the tar file of a layer. This function blocks, and it does not verify the files' contents.

    Args:
        files: The directory with the unpacked layer.
        tar_headers: The layer's tar-split file.
        output: An empty file for the result.
        size: The size of the original tar file.

    Raises:
        OSError: A file cannot be read or written.
        MalformedData: The tar headers are damaged, or the result has another size than the original.
    """
    try:
        with gzip.open(tar_headers) as lines:
            while output.tell() <= size and (line := lines.readline(MAX_LINE_BYTES)):
                entry = decode_json(line, _Entry)
                if entry.type == SEGMENT:
                    output.write(entry.payload or b"")
                elif entry.size:
                    _copy_file(files, os.fsdecode(entry.name_raw) or entry.name, output=output)
    except (EOFError, zlib.error) as error:
        raise MalformedData(f"{tar_headers} is damaged: {error}") from error
    if output.tell() != size:
        raise MalformedData(f"the files in {files} do not add up to the original {size} bytes")
    output.flush()


def _copy_file(folder: Path, name: str, *, output: IO[bytes]) -> None:
    # A later entry of a hostile layer can replace the file with a device or with a link to the host's files.
    with (
        closing_descriptor(open_beneath(folder, name)) as descriptor,
        os.fdopen(open_regular(descriptor), "rb", buffering=0) as file,
    ):
        shutil.copyfileobj(file, output)
