"""Test the set in which both nodes look up every file of a volume."""

import pytest

from edgekube.agent.kubelet.local_volumes.standby.scan import HashSet


@pytest.mark.attack("pod", "chooses file names that make a standby's lookups take quadratic time")
def test_chosen_hashes_are_spread_over_the_buckets():
    values = [number.to_bytes(8) for number in range(2000)]
    hashes = HashSet()
    for value in values:
        hashes.add(value)
    assert all(value in hashes for value in values)
    assert b"a" * 8 not in hashes
    assert max(map(len, hashes._buckets.values())) < 100 * 8
