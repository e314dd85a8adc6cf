"""Defines the MQTT topics under `ek/<cluster>/`, and matches topic filters (MQTT 5.0, section 4.7)."""

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class Topics:
    """The MQTT topics of one cluster.

    A node may use only the topics below `n/<node>/`, and may read those below `all/`.
    """

    cluster: str

    def to_node(self, node: str) -> str:
        """Return the topic on which the hub sends messages to a node."""
        return f"ek/{self.cluster}/n/{node}/down"

    def from_node(self, node: str) -> str:
        """Return the topic on which a node sends messages to the hub. Pass "+" to match all nodes."""
        return f"ek/{self.cluster}/n/{node}/up"

    def node_will(self, node: str) -> str:
        """Return the topic of a node's MQTT will message, which announces that it has disconnected."""
        return f"ek/{self.cluster}/n/{node}/gone"

    def stream_to_node(self, node: str, stream: str) -> str:
        """Return the topic for the frames of a stream that are sent to the node."""
        return f"ek/{self.cluster}/n/{node}/s/{stream}/in"

    def stream_from_node(self, node: str, stream: str) -> str:
        """Return the topic for the frames of a stream that the node sends."""
        return f"ek/{self.cluster}/n/{node}/s/{stream}/out"

    @property
    def broadcast(self) -> str:
        """The topic on which the hub sends messages to all nodes."""
        return f"ek/{self.cluster}/all/down"

    @property
    def hub_will(self) -> str:
        """The topic of the hub's MQTT will message, which announces that it has disconnected."""
        return f"ek/{self.cluster}/all/gone"


def node_of(topic: str) -> str:
    """Return the node name in a topic below `n/`.

    The name can be trusted, because the broker's ACL restricts each node to its own topics.
    """
    return topic.split("/", 4)[3]


def stream_of(topic: str) -> str:
    """Return the stream ID in a stream topic."""
    return topic.split("/", 6)[5]


def matches(topic_filter: str, topic: str) -> bool:
    """Return True if a topic matches a filter, which may contain `+` and a final `#`."""
    filter_levels = topic_filter.split("/")
    levels = topic.split("/")
    if topic.startswith("$") and filter_levels[0] in {"+", "#"}:
        return False
    for number, part in enumerate(filter_levels):
        if part == "#":
            return True
        if number >= len(levels) or part not in {"+", levels[number]}:
            return False
    return len(filter_levels) == len(levels)
