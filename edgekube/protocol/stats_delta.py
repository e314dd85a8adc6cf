"""Encodes a node's metrics summary as its difference from the previous summary.

Usually only numbers and timestamps change between two summaries. The encoding works on the JSON text, so the
server restores exactly the same bytes. A summary of ten idle pods takes about 100 bytes instead of 1,400.
"""

import re
import zlib
from typing import Self

import msgspec

from edgekube.lib.formats.decoding import MalformedData, decode_msgpack, inflate
from edgekube.protocol.wire import StatsDelta

MAX_VALUES = 8192
MAX_VALUE_BYTES = 40
MAX_SUMMARY_BYTES = 256 << 10
"""A larger summary is always sent in full, so that a small delta cannot cause much work on the hub."""
_VALUE = re.compile(rb'":(-?\d[\d.e+-]{0,30}|"\d{4}-\d\d-\d\dT[\d:.]{8,18}Z")')
_INTEGER = re.compile(rb"0|-?[1-9]\d{0,17}")


def encode_delta(previous: bytes, summary: bytes) -> StatsDelta | None:
    """Return the changes from a node's previous metrics summary to its new summary.

    Returns:
        The delta, or None if the summaries are too large or differ in more than numbers and timestamps.
    """
    old = _VALUE.split(previous, MAX_VALUES)
    new = _VALUE.split(summary, MAX_VALUES)
    if len(previous) > MAX_SUMMARY_BYTES or old[::2] != new[::2]:
        return None
    changes = [
        0
        if old_value == new_value
        else int(new_value) - int(old_value)
        if _INTEGER.fullmatch(old_value) and _INTEGER.fullmatch(new_value)
        else new_value
        for old_value, new_value in zip(old[1::2], new[1::2], strict=True)
    ]
    return StatsDelta(zlib.crc32(previous), zlib.compress(msgspec.msgpack.encode(changes), 9))


class PackedSummary(msgspec.Struct, frozen=True, gc=False):
    """A node's metrics summary in the compressed form in which the server stores it.

    After the node's first incremental update, the numbers and timestamps are stored separately from the JSON
    text around them. Later updates change only those values, so the text is not parsed and compressed again.
    """

    text: bytes
    """The compressed JSON. If `values` is not empty, it contains `%b` in place of each value."""
    values: bytes = b""
    """The numbers and timestamps, as a msgpack array."""

    @classmethod
    def of(cls, text: bytes) -> Self:
        """Create a PackedSummary by compressing the JSON of a node's complete metrics summary."""
        packer = zlib.compressobj(1, wbits=12, memLevel=4)
        return cls(packer.compress(text) + packer.flush())

    def unpack(self) -> bytes:
        """Return the node's metrics summary as uncompressed JSON."""
        text = zlib.decompress(self.text)
        return text % tuple(msgspec.msgpack.decode(self.values)) if self.values else text


def apply_delta(previous: PackedSummary, delta: StatsDelta) -> PackedSummary:
    """Apply a node's metrics changes to its previous metrics summary, and return the result.

    Raises:
        MalformedData: The delta is malformed or is based on a different summary.
    """
    text_before = previous.unpack()
    if len(text_before) > MAX_SUMMARY_BYTES or zlib.crc32(text_before) != delta.base:
        raise MalformedData("the metrics delta is based on an unknown metrics summary")
    text, values = (
        (previous.text, msgspec.msgpack.decode(previous.values)) if previous.values else _split(text_before)
    )
    changes = decode_msgpack(inflate(delta.changes, MAX_VALUES * MAX_VALUE_BYTES), list[int | bytes])
    try:
        values = [
            change
            if isinstance(change, bytes)
            else b"%d" % (int(old_value) + change)
            if change
            else old_value
            for old_value, change in zip(values, changes, strict=True)
        ]
    except ValueError as error:
        raise MalformedData("the metrics delta does not match the previous metrics summary") from error
    return PackedSummary(text, msgspec.msgpack.encode(values))


def _split(summary: bytes) -> tuple[bytes, list[bytes]]:
    parts = _VALUE.split(summary.replace(b"%", b"%%"), MAX_VALUES)
    return PackedSummary.of(b'":%b'.join(parts[::2])).text, parts[1::2]
