"""Tests the numeric operators of selectors."""

from edgekube.api.selector_operators import PRESENT


def test_number_beyond_64_bits_matches_nothing():
    assert PRESENT["<"]("-1", ["+9"])
    assert not PRESENT["<"]("1", ["9" * 5000])
