"""Tests for MQTT topic names and topic filters."""

import pytest

from edgekube.protocol.topics import Topics, matches, node_of, stream_of


@pytest.mark.parametrize(
    ("topic_filter", "topic", "expected"),
    [
        ("a/b", "a/b", True),
        ("a/+", "a/b", True),
        ("a/+", "a/b/c", False),
        ("a/#", "a/b/c", True),
        ("a/#", "a", True),
        ("#", "a/b", True),
        ("+/b", "a/b", True),
        ("a/+/c", "a//c", True),
        ("a", "a/b", False),
        ("a/b", "a", False),
        ("#", "$SYS/x", False),
        ("+/x", "$SYS/x", False),
        ("$SYS/#", "$SYS/x", True),
    ],
)
def test_topic_filter_follows_mqtt_wildcard_rules(topic_filter, topic, expected):
    assert matches(topic_filter, topic) is expected


def test_node_name_and_stream_id_are_extracted_from_the_mqtt_topic():
    topics = Topics("c")
    assert node_of(topics.from_node("n1")) == node_of(topics.node_will("n1")) == "n1"
    topic = topics.stream_from_node("n1", "abc")
    assert (node_of(topic), stream_of(topic)) == ("n1", "abc")
    assert matches(topics.stream_from_node("+", "+"), topic)
    assert not matches(topics.stream_to_node("n1", "+"), topic)
