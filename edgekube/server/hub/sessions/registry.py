"""Holds the in-memory state of each node: connectivity, sequence numbers and queued messages."""

import math
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from enum import Enum, auto
from typing import NamedTuple

from edgekube.protocol.sequence import SequenceReceiver, SequenceSender
from edgekube.protocol.wire import MessageKind
from edgekube.server.hub.object_refs import ObjectRef
from edgekube.server.hub.sessions import resync_state
from edgekube.server.hub.sessions.flap_damping import FlapDamper
from edgekube.server.hub.sessions.resync_state import NodeSync

HANDOVER_SECONDS = 120.0
"""The time for which messages of a Node's previous board may still arrive."""
MAX_EPOCHS = 8
MIN_REAPPEARANCES = 3
"""The number of times that an older epoch must reappear before the newer agent counts as a duplicate."""
REAPPEARANCE_GAP_SECONDS = 1.0
"""The minimum time between two reappearances that count.

The delayed messages of a terminated agent arrive in a single burst.
"""


@dataclass(slots=True)
class DuplicateDetector:
    """Detects a second agent that uses a node's private key.

    It compares the IDs in the node's messages. An agent has a new ID each time it starts.

    This happens when an SD card is copied and the boards have no serial numbers that would reveal the copy.

    Every message from an agent contains an ID of the agent's current run, called its epoch. After a restart,
    the old epoch never appears again. If two agents are running, their epochs alternate. The code in this
    module does no I/O.
    """

    duplicate: str = ""
    """The epoch of the agent that started second, or "" if no duplicate has been detected."""
    current: str = ""
    _reappearances: dict[str, int] = field(default_factory=dict)
    """For each epoch, oldest first, how often an older epoch appeared after it."""
    _counted_at: float = -float("inf")

    def observe(self, epoch: str, now: float) -> bool:
        """Record a message from an agent, and check whether a second agent uses the same private key.

        Args:
            epoch: The ID of the agent process that sent the message. It changes whenever the agent restarts.
            now: The time on the monotonic clock, in seconds.

        Returns:
            True if the sender must be notified that two agents use its private key.
        """
        previous = self.current
        self.current = epoch
        if epoch not in self._reappearances:
            self._reappearances[epoch] = 0
            self._counted_at = now
            if len(self._reappearances) > MAX_EPOCHS:
                del self._reappearances[next(iter(self._reappearances))]
        elif epoch != previous and now - self._counted_at >= REAPPEARANCE_GAP_SECONDS:
            order = list(self._reappearances)
            if order.index(epoch) < order.index(previous):
                self._reappearances[previous] += 1
                self._counted_at = now
                if self._reappearances[previous] >= MIN_REAPPEARANCES:
                    self.duplicate = previous
        return bool(self.duplicate) and self.duplicate in {epoch, previous}


class ReportId(NamedTuple):
    """Identifies the message that carried a report.

    The sequence number alone does not, because a restarted agent starts to count again in a new epoch.
    """

    epoch: str
    seq: int


class RemovedBoard(NamedTuple):
    """The ID of a removed board's key, and the epoch of its agent at the time of the removal."""

    identity: str
    epoch: str | None


class NodeConnectivity(Enum):
    """Whether a node is connected to the MQTT broker."""

    CONNECTED = auto()
    LOST = auto()
    """The connection broke."""
    DISCONNECTED = auto()
    """The agent shut down and sent DISCONNECT."""


@dataclass(slots=True)
class NodeSession:
    """The state that the server keeps in memory for one node's MQTT session."""

    sender: SequenceSender
    receiver: SequenceReceiver = field(default_factory=SequenceReceiver)
    agents: DuplicateDetector = field(default_factory=DuplicateDetector)
    flaps: FlapDamper = field(default_factory=FlapDamper)
    connectivity: NodeConnectivity = NodeConnectivity.CONNECTED
    has_reported: bool = False
    """Whether the node has sent a message since the hub last connected to the broker."""
    message_count: int = 0
    """The number of messages that the node has sent, apart from those before `settled_at`."""
    settled_at: float = -math.inf
    """The monotonic time by which the node has reported what happened while it was last away."""
    lost_at: float = -math.inf
    """The monotonic time at which the broker last reported that the node's connection was lost."""
    sync: NodeSync = field(default_factory=NodeSync)
    known_versions: Mapping[ObjectRef, str] = field(default_factory=dict)
    """The versions of the objects that were sent on the node's topic. They are valid while it is synced."""
    pending_replies: list[tuple[MessageKind, object]] = field(default_factory=list)
    written: set[ReportId] = field(default_factory=set)
    """The node's reports that have been written but not confirmed yet."""
    received_at: float = -math.inf
    """The monotonic time of the node's last message."""
    board_changed_at: float = -math.inf
    """The monotonic time at which the Node last got another key or UID, or its deletion started."""
    removed_board: RemovedBoard | None = None
    """The board that had this name when a Node was last deleted."""
    former_epoch: str | None = None
    """The epoch of that board's agent, if the name now belongs to another key."""

    @property
    def is_unverified(self) -> bool:
        """Whether the last message may have come from the Node's previous board.

        The broker drops the will message of a board that has lost its access, so only a PING can show whether
        such a session is still connected.
        """
        return self.received_at < self.board_changed_at + HANDOVER_SECONDS

    def is_from_former_board(self, epoch: str, now: float) -> bool:
        """Return whether a message is known to come from a removed board that had this name."""
        return epoch == self.former_epoch and now < self.board_changed_at + HANDOVER_SECONDS

    def disconnect(self, connectivity: NodeConnectivity) -> None:
        """Record that the node is no longer connected.

        Args:
            connectivity: LOST if the connection broke, or DISCONNECTED if the agent closed it on purpose.
        """
        self.connectivity = connectivity
        self.sync = resync_state.connection_lost(self.sync)


class NodeSessions:
    """The MQTT sessions of all nodes, by node name.

    Args:
        epoch: An ID that is unique to this run of the hub. It shows nodes when message numbering has
            restarted. `start_epoch` appends a connection number to it.
    """

    def __init__(self, epoch: str) -> None:
        self._hub_id = epoch
        self._connection_number = 0
        self.epoch = epoch
        self.broadcast_sender = SequenceSender(epoch)
        self._sessions: dict[str, NodeSession] = {}

    def __iter__(self) -> Iterator[tuple[str, NodeSession]]:
        return iter(tuple(self._sessions.items()))

    def get(self, node: str) -> NodeSession | None:
        """Return a node's session, or None if the node has sent no message since this hub started."""
        return self._sessions.get(node)

    def get_or_create(self, node: str) -> NodeSession:
        """Return a node's session, and create it if necessary."""
        session = self._sessions.get(node)
        if session is None:
            session = NodeSession(SequenceSender(self.epoch))
            self._sessions[node] = session
        return session

    def remove(self, node: str) -> None:
        """Treat a deleted node as offline.

        Its session is kept, so that its message sequence numbers continue if the node returns.
        """
        session = self._sessions.get(node)
        if session is not None:
            session.connectivity = NodeConnectivity.LOST
            session.sync = resync_state.node_deleted(session.sync)
            session.pending_replies = []

    def is_connected(self, node: str) -> bool:
        """Return whether a node is connected to an MQTT broker."""
        session = self._sessions.get(node)
        return session is not None and session.connectivity is NodeConnectivity.CONNECTED

    def message_count(self, node: str) -> int:
        """Return the number of a node's messages that show that its last reports are still current."""
        session = self._sessions.get(node)
        return session.message_count if session else 0

    def start_epoch(self) -> None:
        """Restart the sequence numbers of all messages to nodes under a new ID, called the epoch.

        Every node then requests a resynchronization of its API objects.
        """
        self._connection_number += 1
        self.epoch = f"{self._hub_id}.{self._connection_number}"
        self.broadcast_sender = SequenceSender(self.epoch)
        for session in self._sessions.values():
            session.sender = SequenceSender(self.epoch)
            session.has_reported = False
            session.sync = resync_state.epoch_started(session.sync)
