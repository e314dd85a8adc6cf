"""Encrypts the values under selected key prefixes at rest, like the `aesgcm` provider of Kubernetes.

A stored value consists of `k8s:enc:aesgcm:v1:<key name>:`, a 12-byte nonce, the ciphertext and the tag. The
store key is authenticated together with the value, so an attacker cannot swap the values of two Secrets.

A value that fails authentication is returned as a damaged record, like one with a wrong checksum.
"""

import io
import os
from collections.abc import AsyncIterator, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import BinaryIO

import msgspec
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers import Cipher, algorithms, modes
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from edgekube.api.resource import Durability
from edgekube.apiserver.store.base import (
    KeyExists,
    Record,
    RecordPage,
    RevisionMismatch,
    Store,
    StoreError,
    StoreEvent,
    StoreUnavailable,
)
from edgekube.apiserver.store.checksums import check_undamaged

ENCRYPTED_PREFIX = b"k8s:enc:aesgcm:v1:"
NONCE_BYTES = 12
TAG_BYTES = 16
KEY_BYTES = 32
CHUNK_BYTES = 256 << 10
PAGE_SIZE = 100
NOT_DECRYPTABLE = "it cannot be decrypted"


class ValueCipher:
    """Encrypts and decrypts stored values with a list of named keys.

    The first key is used for encryption. Any of the keys can be used for decryption.
    """

    def __init__(self, keys: Mapping[str, bytes]) -> None:
        self._keys = {name.encode(): AESGCM(key) for name, key in keys.items()}
        self._current = next(iter(self._keys))

    def encrypt(self, path: str, value: bytes) -> bytes:
        """Encrypt a value for storage. `path` is its key in the store."""
        nonce = os.urandom(NONCE_BYTES)
        sealed = self._keys[self._current].encrypt(nonce, value, path.encode())
        return b"%b%b:%b%b" % (ENCRYPTED_PREFIX, self._current, nonce, sealed)

    def decrypt(self, path: str, stored: bytes) -> bytes | None:
        """Decrypt a stored value. A value that was never encrypted is returned unchanged.

        Returns:
            The value, or None if it fails authentication.

        Raises:
            StoreUnavailable: The encryption key is missing. Another server may have just introduced it.
        """
        if not stored.startswith(ENCRYPTED_PREFIX):
            return stored
        name, sealed = _split(stored)
        if (key := self._keys.get(name)) is None:
            raise StoreUnavailable(
                f"cannot decrypt {path}: the encryption key {name.decode(errors='replace')!r} is missing"
            )
        try:
            return key.decrypt(sealed[:NONCE_BYTES], sealed[NONCE_BYTES:], path.encode())
        except (InvalidTag, ValueError):
            return None

    def reencrypt(self, path: str, stored: bytes) -> bytes:
        """Return a stored value encrypted with the current key.

        A value that fails authentication only gets the current key's name. It stays damaged, and does not
        make the old key look missing after the rotation.
        """
        if (value := self.decrypt(path, stored)) is None:
            return b"%b%b:%b" % (ENCRYPTED_PREFIX, self._current, _split(stored)[1])
        return self.encrypt(path, value)

    def is_current(self, stored: bytes) -> bool:
        """Return whether a stored value is encrypted with the current (first) key."""
        return stored.startswith(ENCRYPTED_PREFIX + self._current + b":")


def _split(stored: bytes) -> tuple[bytes, bytes]:
    """Return the key name and the remaining bytes of an encrypted value."""
    name, _, sealed = stored[len(ENCRYPTED_PREFIX) :].partition(b":")
    return name, sealed


class EncryptedStore:
    """Wraps a store and encrypts the values under `prefixes`, each of which must end in a slash."""

    def __init__(self, store: Store, cipher: ValueCipher, prefixes: Sequence[str]) -> None:
        self._store = store
        self._prefixes = tuple(prefixes)
        self.cipher = cipher
        """The cipher in use. It can be replaced at any time by one that also has the old keys."""
        self.outdated = True
        """Whether encrypted values may have been overwritten or deleted since the last `reencrypt`.

        If so, their old contents may still be on disk.
        """

    async def get(self, key: str) -> Record | None:
        """Return the decrypted record of `key`, or None if the key does not exist."""
        record = await self._store.get(key)
        return record and self._decrypt_record(record)

    async def list(self, prefix: str, *, limit: int = 0, after: str = "", revision: int = 0) -> RecordPage:
        """Return the decrypted records under `prefix` in key order. See `Store.list` for the arguments."""
        page = await self._store.list(prefix, limit=limit, after=after, revision=revision)
        if not self._overlaps_encrypted(prefix):
            return page
        records = [self._decrypt_record(record) for record in page.records]
        return RecordPage(records, page.revision, page.more, page.remaining)

    async def put(
        self, key: str, value: bytes, *, expected: int, durability: Durability = Durability.DURABLE
    ) -> Record:
        """Write a value, encrypting it if its key has a prefix that is configured for encryption.

        See `Store.put`.
        """
        if not key.startswith(self._prefixes):
            return await self._store.put(key, value, expected=expected, durability=durability)
        with self._decrypt_conflicts():
            record = await self._store.put(
                key, self.cipher.encrypt(key, value), expected=expected, durability=durability
            )
        self.outdated = self.outdated or expected != 0
        return msgspec.structs.replace(record, value=value)

    async def delete(self, key: str, *, expected: int, durability: Durability = Durability.DURABLE) -> Record:
        """Delete a key and return its decrypted last value. See `Store.delete` for the arguments."""
        with self._decrypt_conflicts():
            record = await self._store.delete(key, expected=expected, durability=durability)
        self.outdated = self.outdated or key.startswith(self._prefixes)
        return self._decrypt_record(record)

    def watch(self, prefix: str, *, after: int) -> AsyncIterator[Sequence[StoreEvent]]:
        """Yield batches of decrypted changes that are newer than revision `after`."""
        events = self._store.watch(prefix, after=after)
        return self._decrypt_events(events) if self._overlaps_encrypted(prefix) else events

    async def revision(self) -> int:
        """Return the current revision."""
        return await self._store.revision()

    async def snapshot(self, path: Path) -> int:
        """Write a consistent backup, in which the values are still encrypted. See `Store.snapshot`."""
        for prefix in self._prefixes:
            async for records in read_pages(self, prefix):
                check_undamaged(records)
        return await self._store.snapshot(path)

    async def close(self) -> None:
        """Close the underlying store."""
        await self._store.close()

    async def find_unusable_keys(self) -> Sequence[str]:
        """Return the names of the encryption keys that stored values use, but that are missing or wrong.

        A key is wrong if it decrypts none of its values. Those values have correct checksums, so the disk has
        not changed them.
        """
        works: dict[bytes, bool] = {}
        for prefix in self._prefixes:
            for record in (await self._store.list(prefix)).records:
                if record.value.startswith(ENCRYPTED_PREFIX) and not works.get(
                    name := _split(record.value)[0]
                ):
                    works[name] = False
                    with suppress(StoreUnavailable):
                        works[name] = self.cipher.decrypt(record.key, record.value) is not None
        return [name.decode(errors="replace") for name in works if not works[name]]

    async def reencrypt(self) -> int:
        """Rewrite all values that are not encrypted with the current key.

        Return the number of rewritten values.
        """
        total = 0
        while count := sum([await self._reencrypt(prefix) for prefix in self._prefixes]):
            # Repeat, because a write in progress may have added another value with an old key.
            total += count
        self.outdated = False
        return total

    async def _reencrypt(self, prefix: str) -> int:
        count = 0
        after = ""
        more = True
        while more:
            page = await self._store.list(prefix, limit=PAGE_SIZE, after=after)
            for record in page.records:
                if not record.damage and not self.cipher.is_current(record.value):
                    count += 1
                    value = self.cipher.reencrypt(record.key, record.value)
                    try:
                        await self._store.put(record.key, value, expected=record.revision)
                    except RevisionMismatch:
                        continue  # Another client has written the key in the meantime.
            after = page.records[-1].key if page.records else ""
            more = page.more
        return count

    def _overlaps_encrypted(self, prefix: str) -> bool:
        return any(
            prefix.startswith(encrypted) or encrypted.startswith(prefix) for encrypted in self._prefixes
        )

    def _decrypt_record(self, record: Record) -> Record:
        if not record.key.startswith(self._prefixes):
            return record
        if (value := self.cipher.decrypt(record.key, record.value)) is None:
            return msgspec.structs.replace(record, value=b"", damage=NOT_DECRYPTABLE)
        return msgspec.structs.replace(record, value=value)

    async def _decrypt_events(
        self, events: AsyncIterator[Sequence[StoreEvent]]
    ) -> AsyncIterator[Sequence[StoreEvent]]:
        try:
            async for batch in events:
                yield [
                    StoreEvent(
                        self._decrypt_record(event.record),
                        event.previous and self._decrypt_record(event.previous),
                        event.deleted,
                    )
                    for event in batch
                ]
        finally:
            if (close := getattr(events, "aclose", None)) is not None:
                await close()

    @contextmanager
    def _decrypt_conflicts(self) -> Iterator[None]:
        """Decrypt the stored record that a write conflict error from the `with` block carries.

        These errors are KeyExists and RevisionMismatch.
        """
        try:
            yield
        except (KeyExists, RevisionMismatch) as error:
            # On Python 3.13, a new exception would form a reference cycle with the context manager.
            if error.current is not None:
                error.current = self._decrypt_record(error.current)
            raise


async def read_pages(store: Store, prefix: str) -> AsyncIterator[Sequence[Record]]:
    """Yield the records under `prefix` in small pages. Each page is read at the newest revision."""
    after = ""
    while True:
        page = await store.list(prefix, limit=PAGE_SIZE, after=after)
        yield page.records
        if not page.more:
            return
        after = page.records[-1].key


def seal_chunks(key: bytes, chunks: Iterable[bytes], purpose: str) -> Iterator[bytes]:
    """Encrypt data that is too large to copy. Together, the results have the format of `seal_file`."""
    nonce = os.urandom(NONCE_BYTES)
    encryptor = Cipher(algorithms.AES(key), modes.GCM(nonce)).encryptor()
    encryptor.authenticate_additional_data(purpose.encode())
    yield nonce
    yield from map(encryptor.update, chunks)
    yield encryptor.finalize()
    yield encryptor.tag


def open_stream(key: bytes, sealed: BinaryIO, purpose: str) -> bytearray:
    """Decrypt the rest of a seekable file like `open_file`, but keep only the result in memory.

    Raises:
        StoreError: The key or purpose is different, or the data is damaged.
    """
    start = sealed.tell()
    size = sealed.seek(0, io.SEEK_END) - start - NONCE_BYTES - TAG_BYTES
    sealed.seek(start)
    try:
        content = bytearray(size)
        decryptor = Cipher(algorithms.AES(key), modes.GCM(sealed.read(NONCE_BYTES))).decryptor()
        decryptor.authenticate_additional_data(purpose.encode())
        for offset in range(0, size, CHUNK_BYTES):
            end = min(offset + CHUNK_BYTES, size)
            content[offset:end] = decryptor.update(sealed.read(end - offset))
        decryptor.finalize_with_tag(sealed.read(TAG_BYTES))
    except (InvalidTag, ValueError) as error:
        raise StoreError("the file was encrypted with another key, or is damaged") from error
    return content


def seal_file(key: bytes, content: bytes, purpose: str) -> bytes:
    """Encrypt data for storage in a separate file.

    Args:
        key: The AES key.
        purpose: A label that is authenticated with the data. `open_file` needs the same label.
    """
    nonce = os.urandom(NONCE_BYTES)
    return nonce + AESGCM(key).encrypt(nonce, content, purpose.encode())


def open_file(key: bytes, sealed: bytes, purpose: str) -> bytes:
    """Decrypt data that `seal_file` encrypted.

    Args:
        key: The AES key.
        purpose: The label that was passed to `seal_file`.

    Raises:
        StoreError: The key or purpose is different, or the data is damaged.
    """
    try:
        return AESGCM(key).decrypt(sealed[:NONCE_BYTES], sealed[NONCE_BYTES:], purpose.encode())
    except (InvalidTag, ValueError) as error:
        raise StoreError("the file was encrypted with another key, or is damaged") from error
