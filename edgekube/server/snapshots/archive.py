"""Create and decrypt snapshots of a running cluster.

A snapshot is one encrypted file. It contains the store, the keys that encrypt its Secrets, and the cluster's
CAs.

The backup key is separate from the keys for Secrets. Only a CA rotation replaces it.
To restore a snapshot on another machine, that machine needs the backup key.
"""

import asyncio
import tempfile
from pathlib import Path

import msgspec

from edgekube.api.edge.backups import SNAPSHOT_MAGIC
from edgekube.apiserver.cache.store_keys import ROOT
from edgekube.apiserver.store.base import StoreError
from edgekube.apiserver.store.encryption import KEY_BYTES, ValueCipher, open_file, seal_file
from edgekube.apiserver.store.sqlite import backup
from edgekube.lib.filesystem.checked import DamagedFile, read_mirrored
from edgekube.server.security.secrets_encryption import SecretsEncryption
from edgekube.server.security.server_files import read_identity_files
from edgekube.server.snapshots.digest import DataDigest

PURPOSE = "snapshot"
PAGE_SIZE = 200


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


def seal_snapshot(content: SnapshotContent, key: bytes) -> bytes:
    """Encode and encrypt a snapshot."""
    return SNAPSHOT_MAGIC + seal_file(key, msgspec.msgpack.encode(content), PURPOSE)


def open_snapshot(data: bytes, key: bytes) -> SnapshotContent:
    """Decrypt and decode a snapshot.

    Raises:
        StoreError: The key is wrong, or the snapshot is damaged.
    """
    if not data.startswith(SNAPSHOT_MAGIC):
        raise StoreError("the file is not a snapshot, or is damaged")
    return msgspec.msgpack.decode(
        open_file(key, data.removeprefix(SNAPSHOT_MAGIC), PURPOSE), type=SnapshotContent
    )


class Snapshots:
    """Takes snapshots of the store, one at a time."""

    def __init__(self, encryption: SecretsEncryption, key: Path) -> None:
        self._encryption = encryption
        self._key_file = key
        self._root = key.parent
        self._lock = asyncio.Lock()

    async def take(self) -> bytes:
        """Take a snapshot and return it as an encrypted file.

        Raises:
            StoreError: The store is damaged or cannot be copied, or the backup key is lost.
        """
        async with self._lock:
            with tempfile.TemporaryDirectory() as folder:
                path = Path(folder) / "snapshot"
                # The key for Secrets may be rotated while the store is copied.
                keys = dict(self._encryption.keys)
                await self._encryption.store.snapshot(path)
                return await asyncio.to_thread(self._encrypt, path, {**keys, **self._encryption.keys})

    async def digest(self) -> bytes:
        """Return the digest that a snapshot would have now, without writing to the disk.

        Raises:
            StoreError: The store cannot be read.
        """
        digest = DataDigest(await asyncio.to_thread(read_identity_files, self._root))
        after = ""
        while True:
            page = await self._encryption.store.list(ROOT, limit=PAGE_SIZE, after=after)
            await asyncio.to_thread(digest.add, page.records)
            if not page.more:
                return digest.result()
            after = page.records[-1].key

    def key(self) -> str:
        """Return the backup key in hexadecimal. Raise StoreError if it is lost."""
        return read_key(self._key_file).hex()

    def _encrypt(self, path: Path, keys: dict[str, bytes]) -> bytes:
        """Check that a copy of the store can be read and decrypted with `keys`, and return the snapshot."""
        files = read_identity_files(self._root)
        cipher = ValueCipher(keys)
        digest = DataDigest(files)
        digest.add(
            msgspec.structs.replace(record, value=cipher.decrypt(record.key, record.value))
            for record in backup.read_all(path).records
        )
        content = SnapshotContent(keys, path.read_bytes(), files, digest.result())
        return seal_snapshot(content, read_key(self._key_file))
