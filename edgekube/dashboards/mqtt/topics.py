"""Dashboard topics. All have five levels, `edgekube/<cluster>/<kind>/<name>/<leaf>`, which Telegraf turns into tags."""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import NamedTuple

from edgekube.api.kinds import apps_v1
from edgekube.api.resource import AnyResource, Key
from edgekube.transport.base import Message
from edgekube.transport.topics import matches

ONLINE = b"online"
OFFLINE = b"offline"
NODE = "node"
WORKLOADS: Mapping[str, AnyResource] = {
    "deployment": apps_v1.DEPLOYMENTS,
    "statefulset": apps_v1.STATEFUL_SETS,
    "daemonset": apps_v1.DAEMON_SETS,
}


class TopicSubject(NamedTuple):
    """What a topic is about: a node, a workload (named `<namespace>.<name>`), or FLEET."""

    kind: str
    name: str

    @property
    def key(self) -> Key:
        """The key of its object."""
        return Key(*self.name.partition(".")[::2]) if self.kind in WORKLOADS else Key("", self.name)


FLEET = TopicSubject("fleet", "all")


def split_topic(topic: str) -> tuple[TopicSubject, str]:
    """Return subject and leaf of a dashboard topic."""
    kind, name, leaf = topic.split("/")[-3:]
    return TopicSubject(kind, name), leaf


@dataclass(frozen=True, slots=True)
class DashboardTopics:
    """The topics of one cluster at one broker; the other fields are those of BrokerSettings."""

    cluster: str
    discovery_prefix: str = ""
    allowed: tuple[str, ...] = ()

    def of(self, subject: TopicSubject, leaf: str) -> str:
        """Return a topic."""
        return f"edgekube/{self.cluster}/{subject.kind}/{subject.name}/{leaf}"

    def allows(self, subject: TopicSubject, command: str) -> bool:
        """Tell whether a command is obeyed."""
        return any(matches(each, f"{subject.kind}/{subject.name}/{command}") for each in self.allowed)

    def device_id(self, subject: TopicSubject) -> str:
        """Return Home Assistant's id, which may have no dots."""
        return "_".join(("edgekube", self.cluster, *subject)).replace(".", "_")

    def discovery(self, subject: TopicSubject) -> str:
        """Return the topic of a device's configuration."""
        return f"{self.discovery_prefix}/device/{self.device_id(subject)}/config"

    @property
    def will(self) -> Message:
        """The server's last will."""
        return Message(self.of(FLEET, "availability"), OFFLINE, retain=True)
