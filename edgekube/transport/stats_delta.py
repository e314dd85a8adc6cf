"""
Statistics as differences: from one summary to the next, mostly nothing changes but numbers and times.

Works on the JSON text, so the hub gets back the very bytes. Ten idle pods cost some 100 bytes instead of 1,400.
"""

import re
import zlib
from typing import Self

import msgspec

from edgekube.lib.formats.decoding import MalformedData, decode_msgpack, inflate
from edgekube.transport.wire import StatsDelta

MAX_VALUES = 8192
MAX_VALUE_BYTES = 40
MAX_SUMMARY_BYTES = 256 << 10
"""Larger summaries travel whole: a small message must not cost the hub much."""
_VALUE = re.compile(rb'":(-?\d[\d.e+-]{0,30}|"\d{4}-\d\d-\d\dT[\d:.]{8,18}Z")')
_INTEGER = re.compile(rb"0|-?[1-9]\d{0,17}")


def encode_delta(before: bytes, summary: bytes) -> StatsDelta | None:
    """Return what makes `summary` of `before`; None when they differ in more than numbers and times."""
    old = _VALUE.split(before, MAX_VALUES)
    new = _VALUE.split(summary, MAX_VALUES)
    if len(before) > MAX_SUMMARY_BYTES or old[::2] != new[::2]:
        return None
    changes = [
        0
        if was == now
        else int(now) - int(was)
        if _INTEGER.fullmatch(was) and _INTEGER.fullmatch(now)
        else now
        for was, now in zip(old[1::2], new[1::2], strict=True)
    ]
    return StatsDelta(zlib.crc32(before), zlib.compress(msgspec.msgpack.encode(changes), 9))


class PackedSummary(msgspec.Struct, frozen=True, gc=False):
    """A summary as a hub keeps it. From the first delta on its values are apart: the rest is searched and packed once."""

    text: bytes
    """Compressed; if there are `values`, with `%b` in their places."""
    values: bytes = b""
    """A msgpack array."""

    @classmethod
    def of(cls, text: bytes) -> Self:
        """Pack a whole summary."""
        packer = zlib.compressobj(1, wbits=12, memLevel=4)
        return cls(packer.compress(text) + packer.flush())

    def unpack(self) -> bytes:
        """Return the JSON."""
        text = zlib.decompress(self.text)
        return text % tuple(msgspec.msgpack.decode(self.values)) if self.values else text


def apply_delta(before: PackedSummary, delta: StatsDelta) -> PackedSummary:
    """Return the summary that a delta stands for; raises MalformedData, also if it was made of another one."""
    whole = before.unpack()
    if len(whole) > MAX_SUMMARY_BYTES or zlib.crc32(whole) != delta.base:
        raise MalformedData("the summary before it is not known")
    text, values = (before.text, msgspec.msgpack.decode(before.values)) if before.values else _split(whole)
    changes = decode_msgpack(inflate(delta.changes, MAX_VALUES * MAX_VALUE_BYTES), list[int | bytes])
    try:
        values = [
            change if isinstance(change, bytes) else b"%d" % (int(was) + change) if change else was
            for was, change in zip(values, changes, strict=True)
        ]
    except ValueError as error:
        raise MalformedData("the changes do not fit the summary before") from error
    return PackedSummary(text, msgspec.msgpack.encode(values))


def _split(summary: bytes) -> tuple[bytes, list[bytes]]:
    parts = _VALUE.split(summary.replace(b"%", b"%%"), MAX_VALUES)
    return PackedSummary.of(b'":%b'.join(parts[::2])).text, parts[1::2]
