"""Tests the encoding and parsing of netlink messages."""

from hypothesis import given
from hypothesis import strategies as st

from edgekube.host.network.netlink.messages import (
    attribute,
    attribute_list,
    messages,
    nest,
    text,
)


@given(st.lists(st.tuples(st.integers(1, 0x3FFF), st.binary(max_size=20))))
def test_netlink_attributes_round_trip(given_attributes):
    packed = b"".join(attribute(kind, value) for kind, value in given_attributes)
    assert len(packed) % 4 == 0
    assert list(attribute_list(packed)) == given_attributes


@given(st.binary(max_size=100))
def test_netlink_parsers_accept_arbitrary_bytes_without_raising(data):
    list(attribute_list(data))
    list(messages(data))


def test_nested_netlink_attribute_has_nested_flag():
    assert nest(3, text(1, "a")) == b"\x0c\0\x03\x80\x06\0\x01\0a\0\0\0"
