"""Tests for encoding stats summaries as deltas, and for deciding when to send a summary."""

import zlib

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from edgekube.agent.kubelet.status.stats import is_due
from edgekube.lib.formats.decoding import MalformedData
from edgekube.protocol.stats_delta import PackedSummary, apply_delta, encode_delta
from edgekube.protocol.wire import StatsDelta

VALUES = (
    st.integers(-(2**63), 2**64 - 1)
    | st.floats(allow_nan=False, allow_infinity=False)
    | st.just("2026-01-01T00:00:09Z")
)


@given(st.lists(st.tuples(VALUES, VALUES), max_size=4))
def test_delta_encoding_of_a_node_stats_summary_restores_the_exact_bytes(pairs):
    before, after = (
        msgspec.json.encode([{"name": "web-1 %b", "a": pair[side]} for pair in pairs]) for side in (0, 1)
    )
    packed = apply_delta(PackedSummary.of(before), encode_delta(before, after))
    again = apply_delta(packed, encode_delta(after, before))
    assert (packed.unpack(), again.unpack()) == (after, before)
    assert again.text is packed.text


def test_delta_encoding_of_node_stats_is_small_for_idle_pods_and_is_skipped_when_pods_are_added():
    def summary(minute, pods=10):
        return msgspec.json.encode(
            [{"time": f"2026-01-01T00:0{minute}:00Z", "ns": 7**12 * each} for each in range(5 * pods)]
        )

    assert len(encode_delta(summary(1), summary(2)).changes) < 60
    assert encode_delta(summary(1), summary(2, pods=11)) is None


@pytest.mark.parametrize("changes", [[], [0, 0], [1], [[0]], [b"0" * 400_000]], ids=range(5))
def test_incremental_node_stats_update_is_rejected_if_it_does_not_match_the_previous_summary(changes):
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
def test_node_sends_a_stats_summary_when_usage_changes_or_the_last_summary_is_old(use, periods, metered, due):
    assert is_due({"a": (500_000_000, 0)}, use, periods=periods, metered=metered) == due
