"""Stores each Secret that the node receives in files of its own, so that old values can be erased.

When a Secret changes or is deleted, its old files are overwritten in place. All other objects are stored in
an append-only file. That file would keep old Secret values, which anyone with the SD card could read.

Each Secret is stored twice, with a checksum (see `edgekube.lib.filesystem.checked`).
"""

import contextlib
from dataclasses import dataclass
from hashlib import blake2b
from pathlib import Path

import msgspec

from edgekube.lib.filesystem.checked import (
    COPIES,
    DamagedFile,
    copy_of,
    read_checked_mirror,
    write_checked_mirror,
)
from edgekube.lib.filesystem.files import ERASING_SUFFIX, erase
from edgekube.lib.formats.decoding import MalformedData, decode_msgpack
from edgekube.protocol.wire import ObjectDelta

SECRETS = "v1/secrets"
"""The resource path of Secrets in the hub's messages."""


@dataclass(frozen=True, slots=True)
class StoredSecrets:
    """The Secrets that were read from the node's disk."""

    deltas: tuple[ObjectDelta, ...] = ()
    restored: tuple[Path, ...] = ()
    """The damaged files that were restored from their other copy."""
    is_complete: bool = True
    """False if both files of a Secret are damaged."""


class SecretFiles:
    """Reads and writes the Secrets that this node's pods refer to. The methods block."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._lost: set[Path] = set()

    def load(self) -> StoredSecrets:
        """Read the stored Secrets, and restore damaged files if the disk is writable."""
        try:
            paths = self._list()
        except OSError as error:
            return StoredSecrets(is_complete=isinstance(error, FileNotFoundError))
        deltas = []
        restored = []
        for path in paths:
            try:
                data = read_checked_mirror(path)
                deltas.append(decode_msgpack(data, ObjectDelta))
            except (DamagedFile, MalformedData, OSError):
                self._lost.add(path)
                continue
            with contextlib.suppress(OSError):
                restored += write_checked_mirror(path, data, erase=True)
        return StoredSecrets(tuple(deltas), tuple(restored), is_complete=not self._lost)

    def store(self, delta: ObjectDelta) -> None:
        """Store a Secret, and erase its previous version. Raise OSError if the write fails."""
        write_checked_mirror(self._path(delta), msgspec.msgpack.encode(delta), erase=True)
        self._lost.discard(self._path(delta))

    def remove(self, delta: ObjectDelta) -> None:
        """Erase the files of a Secret if they exist. Raise OSError if that fails."""
        _erase(self._path(delta))

    def remove_lost(self) -> None:
        """Erase the damaged files of Secrets that the server did not send again. Raise OSError on failure.

        Until then, these files show a restarted agent that a Secret is missing.
        """
        for path in self._lost:
            _erase(path)
        self._lost.clear()

    def _list(self) -> list[Path]:
        """Return the path of each stored Secret, and erase the temporary files that a power cut left."""
        paths = set()
        for path in (*self._folder.iterdir(), *self._folder.glob(f"{COPIES}/*")):
            if path.name.startswith(".") or path.suffix == ERASING_SUFFIX:
                with contextlib.suppress(OSError):
                    erase(path)
            elif path.name != COPIES:
                paths.add(self._folder / path.name)
        return sorted(paths)

    def _path(self, delta: ObjectDelta) -> Path:
        return self._folder / blake2b(delta.key.encode(), digest_size=16).hexdigest()


def _erase(path: Path) -> None:
    for each in (copy_of(path), path):
        if each.exists():
            # The new name keeps a half-erased file from looking like a damaged Secret after a power cut.
            erase(each.replace(each.with_name(each.name + ERASING_SUFFIX)))
