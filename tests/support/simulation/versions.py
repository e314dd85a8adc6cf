"""Describes what a container can receive, how that makes it behave, and the record of one run."""

import hashlib
import math
from dataclasses import dataclass
from enum import StrEnum
from typing import NamedTuple


class Effect(StrEnum):
    GOOD = "good"
    CRASH = "crashes"
    """After the first crash on a node, every restart on that node crashes at once."""
    CRASH_REPEATEDLY = "crashes-repeatedly"
    """Every restart works for the same time again."""
    UNREADY = "unready"
    DISCONNECT = "disconnects"
    DISCONNECT_UNTIL_REBOOT = "disconnects-until-reboot"
    MISSING = "missing-tag"


DISCONNECTING = (Effect.DISCONNECT, Effect.DISCONNECT_UNTIL_REBOOT)


@dataclass(frozen=True)
class Behavior:
    effect: Effect = Effect.GOOD
    after: int = 0
    """The seconds for which a container works before the effect begins."""
    nodes: tuple[str, ...] = ()
    """The affected nodes. An empty tuple means all nodes."""

    def affects(self, node):
        return self.effect is not Effect.GOOD and (not self.nodes or node in self.nodes)

    @property
    def category(self):
        return f"{self.effect}{' late' if self.after else ''}{' on some nodes' if self.nodes else ''}"

    def __str__(self):
        after = f" after {self.after} s" if self.after else ""
        nodes = f" on {','.join(self.nodes)}" if self.nodes else ""
        return f"{self.effect}{after}{nodes}"


@dataclass(frozen=True)
class Part:
    """One build of an image, or one value of a setting. Its content is unique in a run."""

    content: str
    behavior: Behavior = Behavior()

    @property
    def image_id(self):
        return hashlib.sha256(self.content.encode()).hexdigest()

    def __hash__(self):
        return hash(self.content)

    def __str__(self):
        return self.content


class Version(NamedTuple):
    """Everything that a container runs."""

    image: Part
    env: Part
    config: Part
    secret: Part
    local: Part
    """A second key of the Secret, which the owner may override for a site or a node."""

    @property
    def is_good(self):
        return all(part.behavior.effect is Effect.GOOD for part in self)

    def __str__(self):
        return "+".join(part.content.partition("-")[2] for part in self)


@dataclass(kw_only=True, eq=False)
class Run:
    """One container, from its start to its exit. A time is infinite until the event has happened."""

    node: str
    pod_uid: str
    image_name: str
    version: Version
    previous: "Run | None"
    """The run of the same app that started before this one on the same node."""
    started_at: float
    failed_at: float = math.inf
    ended_at: float = math.inf
    culprit: Part | None = None
    """The part that made the container fail."""
    is_cured: bool = False
    """Whether the owner has repaired the network that the container broke."""
    was_stopped: bool = False
    """Whether the container exited because the agent stopped it."""
    ended_in_outage: bool = False
    """Whether an injected fault separated the node from the server when the container exited."""
    ended_on_full_disk: bool = False

    @property
    def is_running(self):
        return self.ended_at == math.inf

    @property
    def is_working(self):
        return self.is_running and (self.culprit is None or self.is_cured)

    @property
    def is_serving(self):
        """Whether the container passes its probe, even if it has disconnected its node."""
        return self.is_working or (self.is_running and self.culprit.behavior.effect in DISCONNECTING)

    def seconds_worked(self, until):
        return min(self.failed_at, self.ended_at, until) - self.started_at
