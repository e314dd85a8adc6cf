"""Adds a checksum to each value that a backend writes to disk, and verifies it when the value is read.

A stored value starts with a CRC-32 in hexadecimal. The checksum also covers a context, such as the key, so a
value that ends up in the wrong place counts as damaged too.
"""

import zlib
from collections.abc import Iterable

from edgekube.apiserver.store.base import Record, StoreDamaged

CHECKSUM_BYTES = 8
WRONG_CHECKSUM = "its checksum does not match"


def seal(value: bytes, context: bytes) -> bytes:
    """Return the bytes to store for a value. `unseal` must be called with the same `context`."""
    return _checksum(value, context) + value


def seal_record(record: Record, context: bytes) -> bytes:
    """Return the bytes to store for a record's value. A damaged record stays damaged when it is copied."""
    return b"" if record.damage else seal(record.value, context)


def unseal(stored: bytes, context: bytes) -> tuple[bytes, str]:
    """Verify the bytes that `seal` returned, and return the `value` and `damage` of their `Record`."""
    value = stored[CHECKSUM_BYTES:]
    return (value, "") if stored[:CHECKSUM_BYTES] == _checksum(value, context) else (b"", WRONG_CHECKSUM)


def check_undamaged(records: Iterable[Record]) -> None:
    """Raise StoreDamaged if the value of any record is damaged."""
    for record in records:
        if record.damage:
            raise StoreDamaged(f"the stored value of {record.key} is damaged: {record.damage}")


def _checksum(value: bytes, context: bytes) -> bytes:
    return b"%08x" % zlib.crc32(value, zlib.crc32(context))
