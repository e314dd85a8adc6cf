"""Turns an unpacked image layer back into the tar file from which podman unpacked it.

Podman saves the bytes between the files of each layer, such as the tar headers, in the format of
https://github.com/vbatts/tar-split. Its API can only export whole images, which would write every layer of an
image to the disk twice in order to get one of them.
"""

import gzip
import os
import shutil
import zlib
from pathlib import Path
from typing import IO

import msgspec

from edgekube.lib.filesystem.beneath import open_beneath, open_regular
from edgekube.lib.formats.decoding import MalformedData, decode_json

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
    descriptor = open_beneath(folder, name)
    try:
        with os.fdopen(open_regular(descriptor), "rb", buffering=0) as file:
            shutil.copyfileobj(file, output)
    finally:
        os.close(descriptor)
