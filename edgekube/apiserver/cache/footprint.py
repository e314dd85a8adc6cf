"""Estimates the memory that a stored object occupies in the server, which is called its footprint.

The watch cache holds an object's JSON, and the informers of the controllers hold a decoded copy. That copy
can be 40 times as large as the JSON. The constants were measured with 64-bit CPython.
"""

import msgspec

from edgekube.lib.formats.decoding import separators_of

OBJECT_BYTES = 2560
"""The cache entry of an object, and its keys in indexes and queues."""
VALUE_BYTES = 96
MAP_BYTES = 160
LABEL_BYTES = 160
"""The copy of a label in the cache entry."""
KINDS_IN_MEMORY = ("Event", "Lease")
"""The store holds another copy of the JSON of these kinds."""
FOUR_BYTE_PREFIXES = range(0xF0, 0xF5)
"""The first bytes of the characters that have four bytes in UTF-8."""


class _Metadata(msgspec.Struct, frozen=True, rename="camel"):
    labels: msgspec.Raw = msgspec.Raw()
    managed_fields: msgspec.Raw = msgspec.Raw()


class _Object(msgspec.Struct, frozen=True):
    kind: str = ""
    metadata: _Metadata = _Metadata()


def footprint_of(value: bytes) -> int:
    """Return the footprint of an object in bytes, given its JSON."""
    head = msgspec.json.decode(value, type=_Object)
    copies = 1 + _character_bytes(value) + (head.kind in KINDS_IN_MEMORY)
    labels = bytes(head.metadata.labels).count(b":")
    # Informers skip the managed fields, so these count only if they are out of proportion.
    managed = _structure_bytes(bytes(head.metadata.managed_fields))
    structure = max(_structure_bytes(value) - managed, managed // 2)
    return OBJECT_BYTES + copies * len(value) + labels * LABEL_BYTES + structure


def _structure_bytes(value: bytes) -> int:
    separators = separators_of(value)
    return len(separators) * VALUE_BYTES + separators.count(b"{") * MAP_BYTES


def _character_bytes(value: bytes) -> int:
    """Return the size of a decoded character. The widest one sets the size of all in its string (PEP 393)."""
    if value.isascii():
        return 1
    return 4 if any(prefix in value for prefix in FOUR_BYTE_PREFIXES) else 2
