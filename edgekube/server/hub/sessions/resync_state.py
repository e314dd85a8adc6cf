"""The hub's side of the resync protocol, as a state machine without I/O. There is one instance for each node.

The hub keeps no durable state, so at first it does not know which objects a node has. It sends no objects on
the node's topic until the node sends RESYNC with a digest of its objects. The hub answers with a snapshot:
the objects that differ, followed by SNAPSHOT_END. From then on, it sends only changes.

::

               resync_requested                   snapshot_sent
    UNSYNCED --------------------> SNAPSHOT_DUE -----------------> SYNCED
       ^                                ^                          |  ^  |
       |                connection_lost |        resync_requested  |  |  |
       |                           RESYNC_DUE <--------------------+  |  |
       |                                +------- snapshot_sent -------+  |
       +------------------------- connection_lost -----------------------+

`node_deleted` and `epoch_started` lead from every state to UNSYNCED.

The node starts every resync. It detects a lost message by the gap in the sequence numbers, but
only when a later message arrives. Therefore, the node acknowledges objects once they are on its disk. If an
acknowledgment is overdue, the hub sends a probe, which is an empty OBJECTS message that reveals the gap.

`hub.lifecycle.resync` and `hub.downlink.sender` run this state machine.
`edgekube.agent.link.resync_state` describes the agent's side.
"""

from dataclasses import dataclass, replace
from enum import Enum, auto

from edgekube.protocol.wire import Resync

ACK_TIMEOUT_SECONDS = 10.0
"""The time that the hub waits for an acknowledgment before it sends a probe. It doubles with each probe."""
MAX_ACK_TIMEOUT_SECONDS = 300.0


class SyncState(Enum):
    """The state of the synchronization of one node's API objects.

    It records whether the server knows which objects the node has, and whether the node is waiting for a
    snapshot of its objects.
    """

    UNSYNCED = auto()
    """The hub does not know which objects the node has. This is the initial state."""
    SNAPSHOT_DUE = auto()
    """An unsynced node has requested a snapshot."""
    SYNCED = auto()
    """The hub knows which objects it has sent to the node, and sends changes."""
    RESYNC_DUE = auto()
    """A synced node has requested another snapshot. The hub still expects its acknowledgments."""


class SyncAction(Enum):
    """The data that the server sends to a node next, such as a snapshot of its objects or only changes."""

    NOTHING = auto()
    POSTPONE = auto()
    """Send no messages at all to the node, and try again shortly."""
    SEND_SNAPSHOT = auto()
    SEND_CHANGES = auto()


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeSync:
    """The progress of sending one node the API objects that it needs."""

    state: SyncState = SyncState.UNSYNCED
    request: Resync | None = None
    """The unanswered request in SNAPSHOT_DUE and RESYNC_DUE. It is None in the other states."""
    required_ack: int = 0
    """The sequence number of the last message that the node must acknowledge."""
    sent_at: float = 0.0
    """When that message was sent, in seconds on the monotonic clock."""
    last_ack: int = 0
    ack_timeout_seconds: float = ACK_TIMEOUT_SECONDS

    @property
    def is_tracked(self) -> bool:
        """Whether the server sends this node changes of API objects and expects acknowledgments.

        This starts when the node has been sent a snapshot of its API objects.
        """
        return self.state in {SyncState.SYNCED, SyncState.RESYNC_DUE}


def resync_requested(sync: NodeSync, request: Resync) -> NodeSync:
    """Return a node's sync state after the node has requested a resynchronization.

    The new request replaces any earlier request that has not been answered yet.
    """
    state = SyncState.RESYNC_DUE if sync.is_tracked else SyncState.SNAPSHOT_DUE
    return replace(sync, state=state, request=request)


def snapshot_sent(sync: NodeSync) -> NodeSync:
    """Return a node's sync state after the server has sent it a snapshot of its API objects.

    If the snapshot is lost, the node requests a new snapshot.
    """
    return replace(sync, state=SyncState.SYNCED, request=None)


def connection_lost(sync: NodeSync) -> NodeSync:
    """Return a node's sync state after the node has disconnected.

    An unanswered resync request stays valid. The node may have sent the request over a new connection before
    the MQTT broker reported the end of the old connection.
    """
    return replace(sync, state=SyncState.UNSYNCED if sync.request is None else SyncState.SNAPSHOT_DUE)


def node_deleted(sync: NodeSync) -> NodeSync:
    """Return a node's sync state after its Node object was deleted.

    The message sequence numbers continue if the node returns.
    """
    return replace(sync, state=SyncState.UNSYNCED, request=None)


def epoch_started(sync: NodeSync) -> NodeSync:
    """Return a node's sync state after the server has reconnected to the MQTT broker.

    Reconnecting restarts the sequence numbers of all messages.
    """
    return replace(sync, state=SyncState.UNSYNCED, request=None, required_ack=0, last_ack=0)


def objects_sent(sync: NodeSync, seq: int, *, now: float) -> NodeSync:
    """Return a node's sync state after the server has sent it messages that need acknowledgment.

    `seq` is the sequence number of the last of these messages.
    """
    return replace(sync, required_ack=seq, sent_at=now)


def ack_received(sync: NodeSync, seq: int) -> NodeSync:
    """Return a node's sync state after it has acknowledged all messages up to number `seq`."""
    return replace(sync, last_ack=max(sync.last_ack, seq), ack_timeout_seconds=ACK_TIMEOUT_SECONDS)


def probe_sent(sync: NodeSync) -> NodeSync:
    """Return a node's sync state after the server has sent it a probe.

    A probe is an empty message that lets the node detect lost messages. Each probe doubles the acknowledgment
    timeout, up to a limit.
    """
    return replace(sync, ack_timeout_seconds=min(2 * sync.ack_timeout_seconds, MAX_ACK_TIMEOUT_SECONDS))


def is_ack_overdue(sync: NodeSync, now: float) -> bool:
    """Return whether a node's acknowledgment of the objects that it was sent is overdue.

    The server then sends an empty message, from which the node can detect lost messages. `now` is in seconds
    on the monotonic clock.
    """
    is_waiting = sync.is_tracked and sync.last_ack < sync.required_ack
    return is_waiting and now - sync.sent_at >= sync.ack_timeout_seconds


def plan(sync: NodeSync, *, node_exists: bool, node_is_pending: bool, has_changes: bool) -> SyncAction:
    """Decide whether to send a node a snapshot of its API objects, only the changes, or nothing.

    Args:
        sync: The state of the synchronization of the node's API objects.
        node_exists: Whether the node's Node object exists. An agent without a Node must not receive any
            objects.
        node_is_pending: Whether the Node object is waiting for its first broadcast. A snapshot would not
            contain the Node yet, and the agent would conclude that it has been removed from the cluster.
        has_changes: Whether the node's objects may have changed since they were last sent.
    """
    if not node_exists:
        return SyncAction.NOTHING
    match sync.state:
        case SyncState.SNAPSHOT_DUE | SyncState.RESYNC_DUE:
            return SyncAction.POSTPONE if node_is_pending else SyncAction.SEND_SNAPSHOT
        case SyncState.SYNCED if has_changes:
            return SyncAction.SEND_CHANGES
        case _:
            return SyncAction.NOTHING
