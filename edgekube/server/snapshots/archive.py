"""Create and decrypt snapshots of a running cluster.

A snapshot is one encrypted file. It contains the store, the keys that encrypt its Secrets, and the cluster's
CAs.

The backup key is separate from the keys for Secrets. Only a CA rotation replaces it.
To restore a snapshot on another machine, that machine needs the backup key.
"""

import asyncio
import hashlib
import io
import os
import tempfile
import zlib
from collections import Counter
from collections.abc import Iterator
from contextlib import suppress
from functools import partial
from itertools import chain
from pathlib import Path
from typing import Any, BinaryIO

import msgspec

from edgekube.api.edge.backups import SNAPSHOT_MAGIC
from edgekube.apiserver.cache.store_keys import ROOT
from edgekube.apiserver.store.base import Compacted, StoreError
from edgekube.apiserver.store.encryption import (
    CHUNK_BYTES,
    KEY_BYTES,
    ValueCipher,
    open_stream,
    read_pages,
    seal_chunks,
)
from edgekube.apiserver.store.sqlite import backup
from edgekube.config.paths import ServerPaths
from edgekube.lib.filesystem.checked import DamagedFile, read_mirrored
from edgekube.lib.filesystem.files import write_changed
from edgekube.server.security.secrets_encryption import SecretsEncryption
from edgekube.server.security.server_files import read_identity_files
from edgekube.server.snapshots.digest import DataDigest, volatile_prefixes
from edgekube.server.snapshots.succession import SuccessionRecord

PURPOSE = "snapshot"
MEMORY_FOLDER = "/dev/shm"  # noqa: S108 - holds a private directory, so that frequent copies spare the card
DISK_FOLDER = "/var/tmp"  # noqa: S108 - holds a private directory, because /tmp can be in memory
SMALL_STORE_BYTES = 8 << 20
"""The size up to which the temporary copy of the store may be in a file system that uses memory."""
MESSAGEPACK_BIN32 = b"\xc6"


class Origin(msgspec.Struct, frozen=True, kw_only=True):
    """Describes the server that took a snapshot, for the node that may have to replace it.

    Attributes:
        node: The node on the server's machine, or "" if there is none.
        settings: The server's settings that also apply on another machine.
        omitted_settings: The keys of its other settings.
    """

    time: str
    node: str
    settings: dict[str, Any]
    omitted_settings: tuple[str, ...]
    succession: SuccessionRecord


class SnapshotContent(msgspec.Struct, frozen=True):
    """The decrypted contents of a snapshot.

    `keys` holds the Secret encryption keys by name, with the current key first. `state` is the store's
    database file. `files` holds the cluster's CAs, service account signing key and name. `digest`
    changes only if lasting data changes (see `DataDigest`).
    """

    keys: dict[str, bytes]
    state: bytes
    files: dict[str, bytes] = {}
    digest: bytes = b""
    origin: Origin | None = None


class _Summary(msgspec.Struct, frozen=True):
    """The part of `SnapshotContent` that can be decoded without copying the state."""

    digest: bytes = b""


def disk_folder() -> str | None:
    """Return the folder for large temporary files, or None for the system's default."""
    return DISK_FOLDER if os.access(DISK_FOLDER, os.W_OK) else None


def read_key(path: Path) -> bytes:
    """Read the backup key from a file.

    Raises:
        StoreError: The file is unreadable or does not contain a valid key.
    """
    try:
        key = bytes.fromhex(read_mirrored(path).decode().strip())
    except (ValueError, OSError, DamagedFile) as error:
        raise StoreError(f"{path}: cannot read the backup key: {error}") from error
    if len(key) != KEY_BYTES:
        raise StoreError(f"{path}: invalid backup key: it must have {2 * KEY_BYTES} hexadecimal digits")
    return key


def record_key_export(paths: ServerPaths, key: str) -> None:
    """Record that the owner has received this backup key. A failed disk must not withhold the key."""
    with suppress(OSError):
        write_changed(paths.key_export, _hash_of(key))


def is_key_exported(paths: ServerPaths) -> bool:
    """Return whether the owner has received the current backup key."""
    try:
        return paths.key_export.read_bytes() == _hash_of(read_key(paths.backup_key).hex())
    except (OSError, StoreError):
        return False


def _hash_of(key: str) -> bytes:
    return hashlib.sha256(f"exported {key}".encode()).hexdigest().encode()


def seal_snapshot(content: SnapshotContent, key: bytes) -> bytes:
    """Encode and encrypt a snapshot. A snapshot for nodes is written often, so it is also compressed."""
    state = zlib.compress(content.state) if content.origin else content.state
    return _seal(content, io.BytesIO(state), key)


def _seal(content: SnapshotContent, state: BinaryIO, key: bytes) -> bytes:
    """Encode and encrypt a snapshot, with the file `state` in place of `content.state`."""
    fields = msgspec.structs.asdict(content)
    del fields["state"]
    # msgspec cannot encode a stream. The state is the last field, so its bytes can follow its header.
    fields["state"] = msgspec.Raw(MESSAGEPACK_BIN32 + state.seek(0, io.SEEK_END).to_bytes(4))
    state.seek(0)
    output = io.BytesIO()
    output.write(SNAPSHOT_MAGIC)
    output.writelines(seal_chunks(key, chain([msgspec.msgpack.encode(fields)], _chunks(state)), PURPOSE))
    # Unlike `bytes.join`, this returns the buffer without copying it.
    return output.getvalue()


def _chunks(file: BinaryIO) -> Iterator[bytes]:
    return iter(partial(file.read, CHUNK_BYTES), b"")


def _compress(path: Path) -> Path:
    """Write a compressed copy next to a file, and return its path."""
    compressed = path.with_suffix(".zlib")
    compressor = zlib.compressobj()
    with path.open("rb") as source, compressed.open("wb") as target:
        target.writelines(map(compressor.compress, _chunks(source)))
        target.write(compressor.flush())
    return compressed


def _decrypt(file: BinaryIO, key: bytes) -> bytearray:
    if file.read(len(SNAPSHOT_MAGIC)) != SNAPSHOT_MAGIC:
        raise StoreError("the file is not a snapshot, or is damaged")
    return open_stream(key, file, PURPOSE)


def read_digest(file: BinaryIO, key: bytes) -> bytes:
    """Authenticate a whole snapshot file and return its digest. This needs less memory than `open_snapshot`.

    Raises:
        StoreError: The key is wrong, or the snapshot is damaged.
    """
    return msgspec.msgpack.decode(_decrypt(file, key), type=_Summary).digest


def open_snapshot(data: bytes, key: bytes) -> SnapshotContent:
    """Decrypt and decode a snapshot.

    Raises:
        StoreError: The key is wrong, or the snapshot is damaged.
    """
    content = msgspec.msgpack.decode(_decrypt(io.BytesIO(data), key), type=SnapshotContent)
    if content.origin:
        return msgspec.structs.replace(content, state=zlib.decompress(content.state))
    return content


class Snapshots:
    """Takes snapshots of the store, one at a time."""

    def __init__(self, encryption: SecretsEncryption, key: Path) -> None:
        self._encryption = encryption
        self._key_file = key
        self._root = key.parent
        self._identity_at_start = read_identity_files(self._root)
        self._lock = asyncio.Lock()
        self._last_copy_bytes = 0

    async def take(self, origin: Origin | None = None) -> bytes:
        """Take a snapshot and return it as an encrypted file. Pass `origin` if it is for a node.

        Raises:
            StoreError: The store is damaged or cannot be copied, or the backup key is lost.
        """
        async with self._lock:
            with tempfile.TemporaryDirectory(dir=await self._temporary_folder(origin)) as folder:
                path = Path(folder) / "snapshot"
                # The key for Secrets may be rotated while the store is copied.
                keys = dict(self._encryption.keys)
                await self._encryption.store.snapshot(path)
                return await asyncio.to_thread(
                    self._encrypt, path, {**keys, **self._encryption.keys}, origin=origin
                )

    async def _temporary_folder(self, origin: Origin | None) -> str | None:
        """Return the folder for the copy of the store, or None for the system's default."""
        if await self._is_small():
            return MEMORY_FOLDER if origin else None
        return disk_folder()

    async def _is_small(self) -> bool:
        size = 0
        async for records in read_pages(self._encryption.store, ROOT):
            size += sum(len(record.value) for record in records)
            # The copy of a SQLite store also contains its free pages.
            if max(size, self._last_copy_bytes) > SMALL_STORE_BYTES:
                return False
        return True

    async def digest(self) -> bytes:
        """Return the digest that a snapshot would have now, without writing to the disk.

        Raises:
            StoreError: The store cannot be read.
        """
        digest = DataDigest(await asyncio.to_thread(self._identity_files))
        async for records in read_pages(self._encryption.store, ROOT):
            await asyncio.to_thread(digest.add, records)
        return digest.result()

    async def describe_size(self) -> str:
        """Return a sentence about the namespace that adds the most to a snapshot. This reads the whole store.

        Raises:
            StoreError: The store cannot be read.
        """
        sizes = Counter[str]()
        volatile = volatile_prefixes()
        async for records in read_pages(self._encryption.store, ROOT):
            for record in records:
                if not record.key.startswith(volatile):
                    sizes["".join(record.key.removeprefix(ROOT).split("/")[2:-1])] += len(record.value)
        if not (name := max(filter(None, sizes), key=sizes.__getitem__, default="")):
            return "No namespace has objects."
        return (
            f"The largest namespace is {name}, with {sizes[name] / 1e6:.1f} MB "
            f"of {sizes.total() / 1e6:.1f} MB of objects."
        )

    async def revision(self) -> int:
        """Return the current revision of the store."""
        return await self._encryption.store.revision()

    async def wait_for_write(self, revision: int) -> None:
        """Wait for a write after `revision` that may have changed the digest."""
        volatile = volatile_prefixes()
        with suppress(Compacted):
            async for events in self._encryption.store.watch(ROOT, after=revision):
                if not all(event.record.key.startswith(volatile) for event in events):
                    return

    def key(self) -> str:
        """Return the backup key in hexadecimal. Raise StoreError if it is lost."""
        return read_key(self._key_file).hex()

    def _identity_files(self) -> dict[str, bytes]:
        """Return the identity files, including lost ones. A snapshot without them could not be restored."""
        return self._identity_at_start | read_identity_files(self._root)

    def _encrypt(self, path: Path, keys: dict[str, bytes], *, origin: Origin | None) -> bytes:
        """Check that a copy of the store can be read and decrypted with `keys`, and return the snapshot."""
        files = self._identity_files()
        cipher = ValueCipher(keys)
        digest = DataDigest(files)
        digest.add(
            msgspec.structs.replace(record, value=cipher.decrypt(record.key, record.value))
            for record in backup.scan_in_order(path)
        )
        self._last_copy_bytes = path.stat().st_size
        content = SnapshotContent(keys, b"", files, digest.result(), origin)
        # The size reveals nothing about the keys, which are not compressed, or about the encrypted Secrets.
        with (_compress(path) if origin else path).open("rb") as state:
            return _seal(content, state, read_key(self._key_file))
