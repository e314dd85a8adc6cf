"""Tests that the hub distinguishes two running agents with the same key from one agent that restarted."""

import pytest

from edgekube.server.hub.sessions.registry import DuplicateDetector


@pytest.mark.parametrize(
    ("epochs", "seconds_apart", "duplicate"),
    [
        ("abababa", 1, "b"),
        ("xyabababa", 1, "b"),
        ("abcdefghijklmnop", 5, ""),
        ("ababababab", 0.01, ""),
        ("abab", 5, ""),
    ],
)
def test_server_distinguishes_two_agents_with_the_same_node_name_from_one_restarting_agent(
    epochs, seconds_apart, duplicate
):
    detector = DuplicateDetector()
    results = [detector.observe(epoch, number * seconds_apart) for number, epoch in enumerate(epochs)]
    assert (detector.duplicate, results[-1]) == (duplicate, bool(duplicate))
    assert not detector.observe("a", 100), "the original agent must be notified only once"
