"""Statistics as differences, and when they are sent."""

import zlib

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from edgekube.lib.formats.decoding import MalformedData
from edgekube.node.status.stats import is_due
from edgekube.transport.stats_delta import PackedSummary, apply_delta, encode_delta
from edgekube.transport.wire import StatsDelta

VALUES = (
    st.integers(-(2**63), 2**64 - 1)
    | st.floats(allow_nan=False, allow_infinity=False)
    | st.just("2026-01-01T00:00:09Z")
)


@given(st.lists(st.tuples(VALUES, VALUES), max_size=4))
def test_the_very_bytes_come_back(pairs):
    before, after = (
        msgspec.json.encode([{"name": "web-1 %b", "a": pair[side]} for pair in pairs]) for side in (0, 1)
    )
    packed = apply_delta(PackedSummary.of(before), encode_delta(before, after))
    again = apply_delta(packed, encode_delta(after, before))
    assert (packed.unpack(), again.unpack()) == (after, before)
    assert again.text is packed.text


def test_idle_pods_cost_next_to_nothing_and_other_pods_a_whole_summary():
    def summary(minute, pods=10):
        return msgspec.json.encode(
            [{"time": f"2026-01-01T00:0{minute}:00Z", "ns": 7**12 * each} for each in range(5 * pods)]
        )

    assert len(encode_delta(summary(1), summary(2)).changes) < 60
    assert encode_delta(summary(1), summary(2, pods=11)) is None


@pytest.mark.parametrize("changes", [[], [0, 0], [1], [[0]], [b"0" * 400_000]], ids=range(5))
def test_changes_that_do_not_fit_are_refused(changes):
    before = b'{"a":1.5}'
    with pytest.raises(MalformedData):
        apply_delta(
            PackedSummary.of(before),
            StatsDelta(zlib.crc32(before), zlib.compress(msgspec.msgpack.encode(changes))),
        )


@pytest.mark.parametrize(
    ("use", "periods", "metered", "due"),
    [
        ({"a": (530_000_000, 1)}, 7, False, False),
        ({"a": (530_000_000, 1)}, 8, False, True),
        ({"a": (600_000_000, 0)}, 1, False, True),
        ({"a": (0, 0)}, 19, True, False),
        ({"a": (0, 0)}, 20, True, True),
        ({}, 1, True, True),
    ],
)
def test_a_summary_is_sent_when_it_is_news_or_old(use, periods, metered, due):
    assert is_due({"a": (500_000_000, 0)}, use, periods=periods, metered=metered) == due
