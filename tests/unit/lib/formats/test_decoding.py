"""Tests that the decoders of untrusted input either return a value or raise MalformedData."""

import json
import zlib

import msgspec
import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from edgekube.lib.formats.decoding import (
    MalformedData,
    decode_json,
    decode_msgpack,
    inflate,
    is_nested_deeper,
)
from edgekube.lib.formats.depth import MAX_DEPTH

TREES = st.recursive(
    st.none() | st.integers() | st.text('[]{}"\\a', max_size=8),
    lambda inner: (
        st.lists(inner, max_size=3) | st.dictionaries(st.text('[]{}"\\a', max_size=4), inner, max_size=3)
    ),
    max_leaves=20,
)


def depth(tree):
    if not isinstance(tree, list | dict):
        return 0
    return 1 + max(map(depth, tree.values() if isinstance(tree, dict) else tree), default=0)


@given(TREES, st.integers(0, 6))
@example({"]": []}, 1)
def test_json_nesting_depth_is_measured_without_decoding(tree, levels):
    assert is_nested_deeper(json.dumps(tree).encode(), levels) == (depth(tree) > levels)


@pytest.mark.parametrize("data", [b"[" * 3000, b'{"a":' * 3000, b"\xff", b"", b"9" * 5000, b"1e999"])
def test_invalid_json_raises_malformed_data(data):
    with pytest.raises(MalformedData):
        decode_json(data)


@pytest.mark.parametrize(
    "data", [b"\x91" * 3000 + b"\x01", b"", b"\xc1", b"\xdd\xff\xff\xff\xff", b"\x81\x80\x01"]
)
def test_invalid_msgpack_raises_malformed_data(data):
    with pytest.raises(MalformedData):
        decode_msgpack(data, object)


def test_decompression_rejects_oversized_truncated_and_invalid_data():
    assert inflate(zlib.compress(bytes(1000)), 1000) == bytes(1000)
    for data in (zlib.compress(bytes(1001)), zlib.compress(b"x")[:-1], b"x"):
        with pytest.raises(MalformedData):
            inflate(data, 1000)


class Wrapper(msgspec.Struct, array_like=True):
    content: object


@pytest.mark.parametrize(
    "decode",
    [
        lambda levels: decode_json("[" * levels + "]" * levels),
        lambda levels: decode_json(b'{"a":' * levels + b"1" + b"}" * levels, dict),
        lambda levels: decode_msgpack(b"\x91" * (levels - 1) + b"\x90", object),
        lambda levels: decode_msgpack(b"\x81\xa1a" * levels + b"\x01", dict),
        lambda levels: decode_msgpack(b"\x91" * levels + b"\x01", Wrapper),
    ],
    ids=["JSON arrays", "JSON objects", "msgpack arrays", "msgpack maps", "msgpack in a struct"],
)
def test_depth_limit_does_not_depend_on_the_recursion_limit(decode):
    assert decode(MAX_DEPTH)
    with pytest.raises(MalformedData, match="nested too deeply"):
        decode(MAX_DEPTH + 1)
