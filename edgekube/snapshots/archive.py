"""
Snapshots: the store, the keys of its Secrets and the CAs as one encrypted file, taken while the server runs.

The key of snapshots is another than that of Secrets and stays, so that old ones can be restored; who wants to
restore one on another machine needs it there.
"""

import asyncio
import secrets
import tempfile
from collections.abc import Mapping
from pathlib import Path

import msgspec

from edgekube.api.errors import ServiceUnavailable
from edgekube.apiserver.base.user import User
from edgekube.lib.filesystem.files import write_atomic
from edgekube.security.identity_files import read_identity_files
from edgekube.security.secrets_encryption import SecretsEncryption, refusal
from edgekube.store.base import StoreError
from edgekube.store.encryption import KEY_BYTES, open_file, seal_file

MAGIC = b"edgekube snapshot 1\n"
PURPOSE = "snapshot"


class SnapshotContent(msgspec.Struct, frozen=True):
    """Encrypted content: keys by name, the current one first, the store's file, and the identity files."""

    keys: dict[str, bytes]
    state: bytes
    files: dict[str, bytes] = {}


def load_key(path: Path) -> bytes:
    """Return the key of snapshots, made at need; raises StoreError."""
    if not path.exists():
        write_atomic(path, f"{secrets.token_hex(KEY_BYTES)}\n".encode())
    return read_key(path)


def read_key(path: Path) -> bytes:
    """Return the key in a file; raises StoreError."""
    try:
        key = bytes.fromhex(path.read_text().strip())
    except (ValueError, OSError) as error:
        raise StoreError(f"{path}: no key of snapshots: {error}") from error
    if len(key) != KEY_BYTES:
        raise StoreError(f"{path}: no key of snapshots: it has {2 * KEY_BYTES} hexadecimal digits")
    return key


def open_snapshot(data: bytes, key: bytes) -> SnapshotContent:
    """Return what is in a snapshot; raises StoreError."""
    return msgspec.msgpack.decode(open_file(key, data.removeprefix(MAGIC), PURPOSE), type=SnapshotContent)


class Snapshots:
    """Serves snapshots of one store to administrators; one at a time."""

    def __init__(self, encryption: SecretsEncryption, key: Path) -> None:
        self._encryption = encryption
        self._key = load_key(key)
        self._root = key.parent
        self._lock = asyncio.Lock()

    async def get(
        self, _body: bytes, _headers: Mapping[str, str], user: User | None
    ) -> tuple[int, str, bytes]:
        """Answer with the file's bytes."""
        if refused := refusal(user):
            return refused
        try:
            return 200, "application/octet-stream", await self.take()
        except StoreError as error:
            raise ServiceUnavailable(str(error)) from error

    async def take(self) -> bytes:
        """Return a snapshot; raises StoreError."""
        async with self._lock:
            with tempfile.TemporaryDirectory() as folder:
                path = Path(folder) / "snapshot"
                await self._encryption.store.snapshot(path)
                return await asyncio.to_thread(self._sealed, path)

    async def get_key(
        self, _body: bytes, _headers: Mapping[str, str], user: User | None
    ) -> tuple[int, str, bytes]:
        """Answer with the key, in hexadecimal digits."""
        return refusal(user) or (200, "text/plain", f"{self._key.hex()}\n".encode())

    def _sealed(self, path: Path) -> bytes:
        content = SnapshotContent(
            dict(self._encryption.keys), path.read_bytes(), read_identity_files(self._root)
        )
        return MAGIC + seal_file(self._key, msgspec.msgpack.encode(content), PURPOSE)
