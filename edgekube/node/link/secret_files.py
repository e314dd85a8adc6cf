"""
Secrets of the desired state: a file each, overwritten where it is on the disk when the value is taken back.

An append-only log would keep what was replaced or deleted, for whoever finds the board or its card.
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
"""The path of Secrets on the wire."""


class SecretFiles:
    """The Secrets that pods of this node refer to; blocking, as the file of the rest."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder

    def load(self) -> Iterator[ObjectDelta]:
        """Yield the stored Secrets; one that the disk spoiled is left out, and asked for with the next resync."""
        if not self._folder.exists():
            return
        erase_leftovers(self._folder)
        for path in sorted(self._folder.iterdir()):
            if path.name.startswith("."):
                erase(path)  # A power cut came before it had its name.
                continue
            try:
                yield decode_msgpack(path.read_bytes(), ObjectDelta)
            except MalformedData as error:
                log.error("%s: %s", path, error)  # noqa: TRY400 - expected, no traceback
                erase(path)

    def store(self, delta: ObjectDelta) -> None:
        """Store a Secret, or a newer form of it; raises OSError."""
        write_erasing(self._path(delta), msgspec.msgpack.encode(delta))

    def remove(self, delta: ObjectDelta) -> None:
        """Remove a Secret, if it is there; raises OSError."""
        path = self._path(delta)
        if path.exists():
            erase(path)

    def _path(self, delta: ObjectDelta) -> Path:
        return self._folder / blake2b(delta.key.encode(), digest_size=16).hexdigest()
