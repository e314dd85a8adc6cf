"""
Encryption at rest: values under some prefixes are AES-GCM ciphertext in the store below (as Kubernetes' `aesgcm` provider).

A stored value reads `k8s:enc:aesgcm:v1:<key's name>:`, 12 bytes of nonce, ciphertext and tag; the store's key is
authenticated with it, so that nobody can put one Secret's value in the place of another's.
"""

import os
from collections.abc import AsyncIterator, Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path

import msgspec
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from edgekube.api.resource import Durability
from edgekube.store.base import (
    KeyExists,
    Record,
    RecordPage,
    RevisionMismatch,
    Store,
    StoreError,
    StoreEvent,
    StoreUnavailable,
)

MARK = b"k8s:enc:aesgcm:v1:"
NONCE_BYTES = 12
KEY_BYTES = 32
PAGE_SIZE = 100


class ValueCipher:
    """Encrypts with the first of its keys (by name), decrypts with any."""

    def __init__(self, keys: Mapping[str, bytes]) -> None:
        self._keys = {name.encode(): AESGCM(key) for name, key in keys.items()}
        self._current = next(iter(self._keys))

    def encrypt(self, path: str, value: bytes) -> bytes:
        """Return the stored form of a value; `path` is the store's key."""
        nonce = os.urandom(NONCE_BYTES)
        sealed = self._keys[self._current].encrypt(nonce, value, path.encode())
        return b"%b%b:%b%b" % (MARK, self._current, nonce, sealed)

    def decrypt(self, path: str, stored: bytes) -> bytes:
        """Return a value from its stored form; one that was never encrypted stays. Raises StoreUnavailable."""
        if not stored.startswith(MARK):
            return stored
        name, _, sealed = stored[len(MARK) :].partition(b":")
        if (key := self._keys.get(name)) is None:
            raise StoreUnavailable(
                f"{path}: the encryption key {name.decode(errors='replace')!r} is not there"
            )
        try:
            return key.decrypt(sealed[:NONCE_BYTES], sealed[NONCE_BYTES:], path.encode())
        except InvalidTag as error:
            raise StoreUnavailable(
                f"{path}: the stored value was changed, or is of another object"
            ) from error

    def is_current(self, stored: bytes) -> bool:
        """Tell whether a stored value is encrypted with the first key."""
        return stored.startswith(MARK + self._current + b":")


class EncryptedStore:
    """A store whose values under `prefixes` (each ends in a slash) are encrypted below it."""

    def __init__(self, store: Store, cipher: ValueCipher, prefixes: Sequence[str]) -> None:
        self._store = store
        self._prefixes = tuple(prefixes)
        self.cipher = cipher
        """May be replaced at any time: by one that knows the old keys, too."""
        self.outdated = True
        """Whether encrypted values may have been replaced or deleted since the last `reencrypt`: the disk may keep them."""

    async def get(self, key: str) -> Record | None:
        """Return the current record of `key`."""
        record = await self._store.get(key)
        return record and self._opened(record)

    async def list(self, prefix: str, *, limit: int = 0, after: str = "", revision: int = 0) -> RecordPage:
        """Return records under `prefix`, in key order."""
        page = await self._store.list(prefix, limit=limit, after=after, revision=revision)
        if not self._concerns(prefix):
            return page
        records = [self._opened(record) for record in page.records]
        return RecordPage(records, page.revision, page.more, page.remaining)

    async def put(
        self, key: str, value: bytes, *, expected: int, durability: Durability = Durability.DURABLE
    ) -> Record:
        """Write if the key's current revision is `expected`."""
        if not key.startswith(self._prefixes):
            return await self._store.put(key, value, expected=expected, durability=durability)
        with self._opening(key):
            record = await self._store.put(
                key, self.cipher.encrypt(key, value), expected=expected, durability=durability
            )
        self.outdated = self.outdated or expected != 0
        return msgspec.structs.replace(record, value=value)

    async def delete(self, key: str, *, expected: int, durability: Durability = Durability.DURABLE) -> Record:
        """Delete if the current revision is `expected`."""
        with self._opening(key):
            record = await self._store.delete(key, expected=expected, durability=durability)
        self.outdated = self.outdated or key.startswith(self._prefixes)
        return self._opened(record)

    def watch(self, prefix: str, *, after: int) -> AsyncIterator[Sequence[StoreEvent]]:
        """Yield batches of changes with revision > `after`."""
        events = self._store.watch(prefix, after=after)
        return self._opened_events(events) if self._concerns(prefix) else events

    async def revision(self) -> int:
        """Return the current revision."""
        return await self._store.revision()

    async def snapshot(self, path: Path) -> int:
        """Write a consistent backup, in which the values are still encrypted."""
        return await self._store.snapshot(path)

    async def close(self) -> None:
        """Flush and release."""
        await self._store.close()

    async def reencrypt(self) -> int:
        """Write all values anew that are not encrypted with the current key; return how many there were."""
        total = 0
        while count := sum([await self._reencrypt(prefix) for prefix in self._prefixes]):
            # Again: a write that was under way may have brought one more.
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
                if not self.cipher.is_current(record.value):
                    count += 1
                    value = self.cipher.encrypt(record.key, self.cipher.decrypt(record.key, record.value))
                    try:
                        await self._store.put(record.key, value, expected=record.revision)
                    except RevisionMismatch:
                        continue  # Somebody wrote it meanwhile.
            after = page.records[-1].key if page.records else ""
            more = page.more
        return count

    def _concerns(self, prefix: str) -> bool:
        return any(prefix.startswith(ours) or ours.startswith(prefix) for ours in self._prefixes)

    def _opened(self, record: Record) -> Record:
        if not record.key.startswith(self._prefixes):
            return record
        return msgspec.structs.replace(record, value=self.cipher.decrypt(record.key, record.value))

    async def _opened_events(
        self, events: AsyncIterator[Sequence[StoreEvent]]
    ) -> AsyncIterator[Sequence[StoreEvent]]:
        try:
            async for batch in events:
                yield [
                    StoreEvent(
                        self._opened(event.record),
                        event.previous and self._opened(event.previous),
                        event.deleted,
                    )
                    for event in batch
                ]
        finally:
            if (close := getattr(events, "aclose", None)) is not None:
                await close()

    @contextmanager
    def _opening(self, key: str) -> Iterator[None]:
        """Decrypt the record that a refused write carries."""
        try:
            yield
        except KeyExists as error:
            raise KeyExists(self._opened(error.current)) from None
        except RevisionMismatch as error:
            raise RevisionMismatch(key, error.current and self._opened(error.current)) from None


def seal_file(key: bytes, content: bytes, purpose: str) -> bytes:
    """Return `content` encrypted as a file of its own; `purpose` is authenticated with it."""
    nonce = os.urandom(NONCE_BYTES)
    return nonce + AESGCM(key).encrypt(nonce, content, purpose.encode())


def open_file(key: bytes, sealed: bytes, purpose: str) -> bytes:
    """Return the content that `seal_file` encrypted; raises StoreError when key or purpose are others."""
    try:
        return AESGCM(key).decrypt(sealed[:NONCE_BYTES], sealed[NONCE_BYTES:], purpose.encode())
    except (InvalidTag, ValueError) as error:
        raise StoreError("it was encrypted with another key, or is damaged") from error
