"""Tests encoding and decoding of protobuf messages.

The expected bytes follow https://protobuf.dev/programming-guides/encoding/.
"""

from typing import Annotated

import pytest
from msgspec import field

from edgekube.lib.formats.decoding import MalformedData
from edgekube.lib.formats.protobuf import MAX_DEPTH, Message, UInt64, decode, encode, write_bytes

ALL_ONES = "ff" * 9 + "01"


class Sample(Message, frozen=True):
    number: Annotated[int, 1] = 0
    text: Annotated[str, 2] = ""
    child: Annotated["Sample | None", 3] = None
    unsigned: Annotated[UInt64, 4] = 0
    optional: Annotated[int | None, 5] = None
    names: Annotated[tuple[str, ...], 6] = ()
    labels: Annotated[dict[str, str], 7] = field(default_factory=dict)
    data: Annotated[bytes, 8] = b""
    flag: Annotated[bool, 9] = False


@pytest.mark.parametrize(
    ("message", "encoded"),
    [
        (Sample(), ""),
        (Sample(number=150), "08 9601"),
        (Sample(number=-1), f"08 {ALL_ONES}"),
        (Sample(text="testing"), "12 07 74657374696e67"),
        (Sample(child=Sample(number=150)), "1a 03 089601"),
        (Sample(child=Sample()), "1a 00"),
        (Sample(unsigned=2**64 - 1), f"20 {ALL_ONES}"),
        (Sample(optional=0), "28 00"),
        (Sample(names=("a", "")), "32 01 61 32 00"),
        (Sample(labels={"a": ""}), "3a 05 0a0161 1200"),
        (Sample(data=b"\xff"), "42 01 ff"),
        (Sample(flag=True), "48 01"),
    ],
)
def test_protobuf_messages_match_the_specified_wire_format(message, encoded):
    assert encode(message) == bytes.fromhex(encoded)
    assert decode(bytes.fromhex(encoded), Sample) == message


def test_protobuf_decoder_skips_unknown_fields():
    assert decode(bytes.fromhex("50 01 5a 01 61 65 00000000 08 01"), Sample) == Sample(number=1)


@pytest.mark.parametrize(
    ("encoded", "reason"),
    [
        ("08", "unexpected EOF"),
        ("12 05 61", "unexpected EOF"),
        ("00", "illegal tag 0"),
        ("0b", "illegal wireType 3"),
        ("08" + "ff" * 11, "integer overflow"),
        ("0a 00", "wrong wire type"),
        ("15 61616161", "wrong wire type"),
        ("12 01 ff", "utf-8"),
    ],
)
def test_protobuf_decoder_rejects_malformed_input(encoded, reason):
    with pytest.raises(MalformedData, match=reason):
        decode(bytes.fromhex(encoded), Sample)


def test_protobuf_decoder_limits_nesting_depth():
    encoded = b""
    for _ in range(MAX_DEPTH):
        encoded = write_bytes(3, encoded)
    assert decode(encoded, Sample).child is not None
    with pytest.raises(MalformedData, match="nests too deeply"):
        decode(write_bytes(3, encoded), Sample)
