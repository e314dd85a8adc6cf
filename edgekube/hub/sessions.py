"""Sessions of nodes: connectivity and sequence numbers, in memory only."""

import math
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from enum import Enum

from edgekube.hub.cells import OtherCells
from edgekube.hub.duplicates import DuplicateDetector
from edgekube.hub.flap_damping import FlapDamper
from edgekube.hub.object_refs import ObjectRef
from edgekube.transport.sequence import SequenceReceiver, SequenceSender
from edgekube.transport.wire import MessageKind, Resync


class NodeConnectivity(Enum):
    """Whether a node has a connection."""

    CONNECTED = "present"
    LOST = "gone"
    """Its connection broke."""
    DISCONNECTED = "left"
    """It said goodbye."""


@dataclass(slots=True)
class NodeSession:
    """Session of one node."""

    sender: SequenceSender
    receiver: SequenceReceiver = field(default_factory=SequenceReceiver)
    agents: DuplicateDetector = field(default_factory=DuplicateDetector)
    flaps: FlapDamper = field(default_factory=FlapDamper)
    connectivity: NodeConnectivity = NodeConnectivity.CONNECTED
    has_reported: bool = False
    """Whether it said anything since our own connection came up."""
    is_synced: bool = False
    """Whether `known` is what it has; else nothing is sent until it asks for a resync."""
    known_versions: Mapping[ObjectRef, str] = field(default_factory=dict)
    """Versions of the objects it got from its own topic."""
    resync: Resync | None = None
    """A resync that is not answered yet."""
    pending_replies: list[tuple[MessageKind, object]] = field(default_factory=list)
    written_seqs: set[int] = field(default_factory=set)
    """Numbers of its messages that are written and not confirmed yet."""
    required_ack: int = 0
    """The last number it has to acknowledge."""
    last_ack: int = 0
    lost_at: float = -math.inf
    """The monotonic time at which the broker last reported that the node's connection was lost."""
    sent_at: float = 0.0
    ack_timeout: float = 0.0


class NodeSessions:
    """Sessions by node name. `epoch` names the run of our connection; `renew` begins the next one."""

    def __init__(self, epoch: str) -> None:
        self._base, self._generation = epoch, 0
        self.epoch = epoch
        self.broadcast_sender = SequenceSender(epoch)
        self.elsewhere = OtherCells()
        self._sessions: dict[str, NodeSession] = {}

    def __iter__(self) -> Iterator[tuple[str, NodeSession]]:
        return iter(tuple(self._sessions.items()))

    def get(self, node: str) -> NodeSession | None:
        """Return the session of a node that was heard of."""
        return self._sessions.get(node)

    def get_or_create(self, node: str) -> NodeSession:
        """Return the session, made at need."""
        session = self._sessions.get(node)
        if session is None:
            session = self._sessions[node] = NodeSession(SequenceSender(self.epoch))
        return session

    def remove(self, node: str) -> None:
        """Take a node that was deleted for lost; its numbers go on, should it come back."""
        session = self._sessions.get(node)
        if session is not None:
            session.connectivity, session.is_synced = NodeConnectivity.LOST, False
            session.resync, session.pending_replies = None, []

    def is_connected(self, node: str) -> bool:
        """Tell whether a node has a connection."""
        session = self._sessions.get(node)
        return session is not None and session.connectivity is NodeConnectivity.CONNECTED

    def start_epoch(self) -> None:
        """Begin anew: what was sent before may be lost, so every node has to resync."""
        self._generation += 1
        self.epoch = f"{self._base}.{self._generation}"
        self.broadcast_sender = SequenceSender(self.epoch)
        for session in self._sessions.values():
            session.sender = SequenceSender(self.epoch)
            session.is_synced = session.has_reported = False
            session.resync = None
            session.last_ack = session.required_ack = 0
