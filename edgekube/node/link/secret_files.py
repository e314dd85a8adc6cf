"""Stores each Secret of the desired state in its own file, so that old values can be erased.

When a Secret changes or is deleted, its old file is overwritten in place. The append-only file of the other
objects would keep old values, which anyone with the SD card could read.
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
        """Yield the stored Secrets.

        A damaged file is erased and skipped. The next resync requests that Secret again.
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
