"""Defines the MQTT topics under `ek/<cluster>/`, and matches topic filters (MQTT 5.0, section 4.7)."""

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class Topics:
    """The MQTT topics of one cluster.

    A node may use only the topics below `n/<node>/`, and may read those below `all/`.
    """

    cluster: str

    def to_node(self, node: str) -> str:
        """Return the MQTT topic on which the server sends messages to a node."""
        return f"ek/{self.cluster}/n/{node}/down"

    def from_node(self, node: str) -> str:
        """Return the MQTT topic on which a node sends messages to the server.

        Pass "+" as `node` to get a topic filter that matches all nodes.
        """
        return f"ek/{self.cluster}/n/{node}/up"

    def node_will(self, node: str) -> str:
        """Return the MQTT topic of the will message that announces that a node has disconnected."""
        return f"ek/{self.cluster}/n/{node}/gone"

    def stream_to_node(self, node: str, stream: str) -> str:
        """Return the MQTT topic on which a node receives the frames of a stream, such as exec."""
        return f"ek/{self.cluster}/n/{node}/s/{stream}/in"

    def stream_from_node(self, node: str, stream: str) -> str:
        """Return the MQTT topic on which a node sends the frames of a stream, such as logs or exec."""
        return f"ek/{self.cluster}/n/{node}/s/{stream}/out"

    def echo(self, sender: str) -> str:
        """Return the MQTT topic on which a server sends test messages to itself."""
        return f"ek/{self.cluster}/echo/{sender}"

    @property
    def broadcast(self) -> str:
        """The MQTT topic on which the server sends messages to all nodes."""
        return f"ek/{self.cluster}/all/down"

    @property
    def hub_will(self) -> str:
        """The MQTT topic of the will message that announces that the server has disconnected."""
        return f"ek/{self.cluster}/all/gone"


def node_of(topic: str) -> str:
    """Return the node name in an MQTT topic of the form `ek/<cluster>/n/<node>/...`.

    The name can be trusted, because the broker's ACL restricts each node to its own topics.
    """
    return topic.split("/", 4)[3]


def stream_of(topic: str) -> str:
    """Return the stream ID in the MQTT topic of a log, exec, attach or port-forward stream."""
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
