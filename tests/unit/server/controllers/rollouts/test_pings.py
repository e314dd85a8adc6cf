"""Tests that a rollout accepts only a recent message as evidence that a node is online."""

from edgekube.server.controllers.rollouts.pings import NodePings


def test_response_counts_only_for_the_wait_in_which_it_arrives():
    counts = {"a": 5, "b": 5}
    pings = NodePings(ping=lambda _node: None, message_count=counts.__getitem__)
    pings.require({"a", "b"}, 100)
    counts["a"] += 1
    assert pings.responded() == {"a"}
    pings.require({"b"}, 101)
    pings.require({"a", "b"}, 102)
    assert pings.responded() == set()


def test_lost_ping_is_repeated_after_a_delay():
    sent = []
    pings = NodePings(ping=sent.append, message_count=lambda _node: 0)
    for now, expected in ((100, ["a"]), (101, ["a"]), (110, ["a", "a"])):
        pings.require({"a"}, now)
        assert sent == expected
