"""Create and decrypt snapshots of a running cluster.

A snapshot is one encrypted file. It contains the store, the keys that encrypt its Secrets, and the cluster's
CAs.

The backup key is separate from the keys for Secrets. Only a CA rotation replaces it.
To restore a snapshot on another machine, that machine needs the backup key.
"""

import asyncio
import hashlib
import tempfile
import zlib
from collections import Counter
from collections.abc import AsyncIterator, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

import msgspec

from edgekube.api.edge.backups import SNAPSHOT_MAGIC
from edgekube.apiserver.cache.store_keys import ROOT
from edgekube.apiserver.store.base import Compacted, Record, StoreError
from edgekube.apiserver.store.encryption import KEY_BYTES, ValueCipher, open_file, seal_file
from edgekube.apiserver.store.sqlite import backup
from edgekube.config.paths import ServerPaths
from edgekube.lib.filesystem.checked import DamagedFile, read_mirrored
from edgekube.lib.filesystem.files import write_changed
from edgekube.server.security.secrets_encryption import SecretsEncryption
from edgekube.server.security.server_files import read_identity_files
from edgekube.server.snapshots.digest import DataDigest, volatile_prefixes
from edgekube.server.snapshots.succession import SuccessionRecord

PURPOSE = "snapshot"
PAGE_SIZE = 200
MEMORY_FOLDER = "/dev/shm"  # noqa: S108 - holds a private directory, so that frequent copies spare the card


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
    if content.origin:
        # The size reveals nothing about the keys, which are not compressed, or about the encrypted Secrets.
        content = msgspec.structs.replace(content, state=zlib.compress(content.state))
    return SNAPSHOT_MAGIC + seal_file(key, msgspec.msgpack.encode(content), PURPOSE)


def open_snapshot(data: bytes, key: bytes) -> SnapshotContent:
    """Decrypt and decode a snapshot.

    Raises:
        StoreError: The key is wrong, or the snapshot is damaged.
    """
    if not data.startswith(SNAPSHOT_MAGIC):
        raise StoreError("the file is not a snapshot, or is damaged")
    content = msgspec.msgpack.decode(
        open_file(key, data.removeprefix(SNAPSHOT_MAGIC), PURPOSE), type=SnapshotContent
    )
    if content.origin:
        return msgspec.structs.replace(content, state=zlib.decompress(content.state))
    return content


class Snapshots:
    """Takes snapshots of the store, one at a time."""

    def __init__(self, encryption: SecretsEncryption, key: Path) -> None:
        self._encryption = encryption
        self._key_file = key
        self._root = key.parent
        self._lock = asyncio.Lock()

    async def take(self, origin: Origin | None = None) -> bytes:
        """Take a snapshot and return it as an encrypted file. Pass `origin` if it is for a node.

        Raises:
            StoreError: The store is damaged or cannot be copied, or the backup key is lost.
        """
        async with self._lock:
            with tempfile.TemporaryDirectory(dir=MEMORY_FOLDER if origin else None) as folder:
                path = Path(folder) / "snapshot"
                # The key for Secrets may be rotated while the store is copied.
                keys = dict(self._encryption.keys)
                await self._encryption.store.snapshot(path)
                return await asyncio.to_thread(
                    self._encrypt, path, {**keys, **self._encryption.keys}, origin=origin
                )

    async def digest(self) -> bytes:
        """Return the digest that a snapshot would have now, without writing to the disk.

        Raises:
            StoreError: The store cannot be read.
        """
        digest = DataDigest(await asyncio.to_thread(read_identity_files, self._root))
        async for records in self._pages():
            await asyncio.to_thread(digest.add, records)
        return digest.result()

    async def describe_size(self) -> str:
        """Return a sentence about the namespace that adds the most to a snapshot. This reads the whole store.

        Raises:
            StoreError: The store cannot be read.
        """
        sizes = Counter[str]()
        volatile = volatile_prefixes()
        async for records in self._pages():
            for record in records:
                if not record.key.startswith(volatile):
                    sizes["".join(record.key.removeprefix(ROOT).split("/")[2:-1])] += len(record.value)
        if not (name := max(filter(None, sizes), key=sizes.__getitem__, default="")):
            return "No namespace has objects."
        return (
            f"The largest namespace is {name}, with {sizes[name] / 1e6:.1f} MB "
            f"of {sizes.total() / 1e6:.1f} MB of objects."
        )

    async def _pages(self) -> AsyncIterator[Sequence[Record]]:
        after = ""
        while True:
            page = await self._encryption.store.list(ROOT, limit=PAGE_SIZE, after=after)
            yield page.records
            if not page.more:
                return
            after = page.records[-1].key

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

    def _encrypt(self, path: Path, keys: dict[str, bytes], *, origin: Origin | None) -> bytes:
        """Check that a copy of the store can be read and decrypted with `keys`, and return the snapshot."""
        files = read_identity_files(self._root)
        cipher = ValueCipher(keys)
        digest = DataDigest(files)
        digest.add(
            msgspec.structs.replace(record, value=cipher.decrypt(record.key, record.value))
            for record in backup.read_all(path).records
        )
        content = SnapshotContent(keys, path.read_bytes(), files, digest.result(), origin)
        return seal_snapshot(content, read_key(self._key_file))
