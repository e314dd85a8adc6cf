"""Build and parse the MQTT topics of dashboards.

Every topic has the five levels `edgekube/<cluster>/<kind>/<name>/<leaf>`, which Telegraf can turn into tags.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import NamedTuple

from edgekube.api.kinds import apps_v1
from edgekube.api.resource import AnyResource, Key
from edgekube.lib.problems import Subject
from edgekube.protocol.base import Message
from edgekube.protocol.topics import matches

ONLINE = b"online"
OFFLINE = b"offline"
NODE = "node"
ROLLOUT = "rollout"
VOLUME = "volume"
WORKLOADS: Mapping[str, AnyResource] = {
    "deployment": apps_v1.DEPLOYMENTS,
    "statefulset": apps_v1.STATEFUL_SETS,
    "daemonset": apps_v1.DAEMON_SETS,
}
ANSWERED_COMMANDS = ("cordon", "reboot", "restart", "drain", "scale", "uncordon")
"""The last topic levels on which the server receives commands.

The last three do not exist over MQTT, but users of the web dashboard expect them, so they get a refusal. A
wildcard would make the broker send every state message back to the server.
"""


class TopicSubject(NamedTuple):
    """The node, workload, staged rollout, volume or fleet that a topic refers to.

    Workloads, staged rollouts and volumes are named `<namespace>.<name>`.
    """

    kind: str
    name: str

    @property
    def key(self) -> Key:
        """The namespace and name of the node or workload that an MQTT topic refers to."""
        is_namespaced = self.kind in WORKLOADS or self.kind in {ROLLOUT, VOLUME}
        return Key(*self.name.partition(".")[::2]) if is_namespaced else Key("", self.name)

    @property
    def in_problems(self) -> Subject:
        """The subject under which the list of problems has this node, workload or volume."""
        return Subject(WORKLOADS[self.kind].kind if self.kind in WORKLOADS else self.kind.title(), *self.key)


FLEET = TopicSubject("fleet", "all")


def split_topic(topic: str) -> tuple[TopicSubject, str]:
    """Split a dashboard MQTT topic into its subject and its last level, such as "state".

    The subject is the node or workload that the topic refers to.
    """
    kind, name, leaf = topic.split("/")[-3:]
    return TopicSubject(kind, name), leaf


@dataclass(frozen=True, slots=True)
class DashboardTopics:
    """Builds the MQTT topics for one cluster on one broker.

    Attributes:
        discovery_prefix: The prefix of Home Assistant's discovery topics, or "" to disable discovery.
        allowed: The commands that dashboards may send, as patterns that match `<kind>/<name>/<command>`.
    """

    cluster: str
    discovery_prefix: str = ""
    allowed: tuple[str, ...] = ()

    def of(self, subject: TopicSubject, leaf: str) -> str:
        """Return the MQTT topic `edgekube/<cluster>/<subject kind>/<subject name>/<leaf>`.

        Args:
            subject: What the topic is about, such as a node or a workload.
            leaf: The last level of the topic, such as "state".
        """
        return f"edgekube/{self.cluster}/{subject.kind}/{subject.name}/{leaf}"

    def allows(self, subject: TopicSubject, command: str) -> bool:
        """Return whether dashboards may send this MQTT command to the given node or workload."""
        return any(matches(each, f"{subject.kind}/{subject.name}/{command}") for each in self.allowed)

    def device_id(self, subject: TopicSubject) -> str:
        """Return the Home Assistant device ID for a node, a workload or the whole fleet.

        Dots are replaced with underscores, because the ID must not contain dots.
        """
        return "_".join(("edgekube", self.cluster, *subject)).replace(".", "_")

    def discovery(self, subject: TopicSubject) -> str:
        """Return the Home Assistant discovery topic for a node, a workload or the whole fleet."""
        return f"{self.discovery_prefix}/device/{self.device_id(subject)}/config"

    @property
    def filters(self) -> tuple[str, ...]:
        """The topic filters that cover everything that the server reads and writes."""
        return tuple(
            f"{prefix}/#" for prefix in (f"edgekube/{self.cluster}", self.discovery_prefix) if prefix
        )

    @property
    def will(self) -> Message:
        """The MQTT last will, which the broker publishes when the server's connection is lost.

        The message marks the fleet as offline in dashboards.
        """
        return Message(self.of(FLEET, "availability"), OFFLINE, retain=True)
