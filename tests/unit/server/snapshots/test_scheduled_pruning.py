"""Tests that pruning keeps enough intact snapshots."""

import pytest

from edgekube.server.snapshots.scheduled import plan_pruning


@pytest.mark.parametrize(
    ("snapshots", "retention", "deleted"),
    [("ABC", 2, "A"), ("ABC", 0, "AB"), ("ABcd", 1, "A"), ("aBcd", 2, ""), ("ab", 0, "")],
)
def test_damaged_snapshots_do_not_count_and_one_intact_snapshot_always_stays(snapshots, retention, deleted):
    """Each letter is a snapshot, oldest first. Capital letters are intact."""
    digests = {name: b"digest" if name.isupper() else None for name in snapshots}
    assert plan_pruning(digests, retention) == list(deleted)
