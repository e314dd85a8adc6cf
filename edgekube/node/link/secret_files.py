"""Stores each Secret that the node receives in its own file, so that old values can be erased.

When a Secret changes or is deleted, its old file is overwritten in place. All other objects are stored in one
append-only file. That file would keep old Secret values, which anyone with the SD card could read.
"""

import logging
from collections.abc import Iterator
from hashlib import blake2b
from pathlib import Path

import msgspec

from edgekube.lib.filesystem.files import erase, erase_leftovers, write_erasing
from edgekube.lib.formats.decoding import MalformedData, decode_msgpack
from edgekube.transport.wire import ObjectDelta

log = logging.getLogger(__name__)

SECRETS = "v1/secrets"
"""The resource path of Secrets in the hub's messages."""


class SecretFiles:
    """Reads and writes the Secrets that this node's pods refer to. The methods block."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder

    def load(self) -> Iterator[ObjectDelta]:
        """Yield the Secrets that are stored on the node's disk.

        A damaged file is erased and skipped. The agent receives that Secret again when it next synchronizes
        with the server.
        """
        if not self._folder.exists():
            return
        erase_leftovers(self._folder)
        for path in sorted(self._folder.iterdir()):
            if path.name.startswith("."):
                erase(path)  # A power cut left this temporary file.
                continue
            try:
                yield decode_msgpack(path.read_bytes(), ObjectDelta)
            except MalformedData as error:
                log.error("%s: %s", path, error)  # noqa: TRY400 - this error is expected and needs no traceback
                erase(path)

    def store(self, delta: ObjectDelta) -> None:
        """Store a Secret, and erase its previous version. Raise OSError if the write fails."""
        write_erasing(self._path(delta), msgspec.msgpack.encode(delta))

    def remove(self, delta: ObjectDelta) -> None:
        """Erase the file of a Secret if it exists. Raise OSError if that fails."""
        path = self._path(delta)
        if path.exists():
            erase(path)

    def _path(self, delta: ObjectDelta) -> Path:
        return self._folder / blake2b(delta.key.encode(), digest_size=16).hexdigest()
