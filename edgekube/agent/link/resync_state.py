"""The agent's side of the resync protocol, as a state machine without I/O.

The hub normally sends only the objects that changed. Messages can be lost, repeated or reordered, and the
hub does not keep copies of them. Instead, each message carries an epoch, which identifies one broker
connection of one hub, and a sequence number. Whenever the agent may have missed a message, it resyncs:

1. The agent sends RESYNC with a digest, which contains the version of each object that it has.
2. The hub sends OBJECTS messages with the objects that differ.
3. The hub sends SNAPSHOT_END with the digest of the objects that the node should have.
4. The agent deletes the objects that this digest does not contain. If an object is missing, it starts again.

::

                 RESYNC_NEEDED                     REQUEST_SENT
    IN_SYNC --------------------> REQUEST_DUE --------------------> AWAITING_SNAPSHOT
       ^                               ^                                 |     |
       |                               +--- RESYNC_NEEDED, TIMED_OUT ----+     |
       +-------------------------- SNAPSHOT_COMPLETE --------------------------+

A resync is needed after each connection to the broker, a gap in the sequence numbers, a new epoch of the hub,
an unusable snapshot, and the discovery of a second agent with this node's key.

`resync` runs this state machine. `edgekube.server.hub.sessions.resync_state` describes the hub's side.
"""

from dataclasses import dataclass
from enum import Enum, auto

from edgekube.protocol.sequence import ReceiveResult
from edgekube.protocol.wire import Envelope, MessageKind

FIRST_TIMEOUT_SECONDS = 5.0
"""The time that the agent waits for the first snapshot. It doubles with each retry."""
MAX_TIMEOUT_SECONDS = 60.0


class ResyncState(Enum):
    """The progress of the agent in synchronizing its cached objects with the server."""

    IN_SYNC = auto()
    """The last snapshot was complete, and there is no sign that a message was lost since then."""
    REQUEST_DUE = auto()
    """The agent must send RESYNC as soon as it is connected. This is the initial state."""
    AWAITING_SNAPSHOT = auto()
    """The agent has sent RESYNC and is waiting for SNAPSHOT_END."""


class ResyncEvent(Enum):
    """The inputs of the state machine that resynchronizes the agent's objects with the server."""

    RESYNC_NEEDED = auto()
    REQUEST_SENT = auto()
    SNAPSHOT_COMPLETE = auto()
    TIMED_OUT = auto()


def transition(state: ResyncState, event: ResyncEvent) -> ResyncState:
    """Return the resync state that follows `event`.

    If a new resync request is waiting to be sent (REQUEST_DUE), a complete snapshot does not change the
    state. That snapshot answers an earlier request, so it may lack the change that made the new request
    necessary.
    """
    match state, event:
        case (_, ResyncEvent.RESYNC_NEEDED) | (ResyncState.AWAITING_SNAPSHOT, ResyncEvent.TIMED_OUT):
            return ResyncState.REQUEST_DUE
        case ResyncState.REQUEST_DUE, ResyncEvent.REQUEST_SENT:
            return ResyncState.AWAITING_SNAPSHOT
        case ResyncState.AWAITING_SNAPSHOT, ResyncEvent.SNAPSHOT_COMPLETE:
            return ResyncState.IN_SYNC
        case _:
            return state


@dataclass(frozen=True, slots=True, kw_only=True)
class RetryPlan:
    """The settings for repeating the agent's request to resynchronize its cached objects.

    They apply when the server did not answer the previous request.
    """

    timeout_seconds: float
    accept_stale: bool
    """Whether to stop dropping messages that seem to be stale, in case the answers are among them."""


def plan_retry(timeout_seconds: float) -> RetryPlan:
    """Decide how to repeat the agent's request to resynchronize its cached objects.

    The previous request timed out after `timeout_seconds`.
    """
    doubled = min(2 * timeout_seconds, MAX_TIMEOUT_SECONDS)
    return RetryPlan(timeout_seconds=doubled, accept_stale=doubled == MAX_TIMEOUT_SECONDS)


@dataclass(frozen=True, slots=True, kw_only=True)
class MessagePlan:
    """The actions that the agent must take before it handles a message from the server.

    They depend on whether earlier messages were lost, and on whether the sender has restarted or reconnected.
    """

    needs_resync: bool
    repeat_reports: bool
    """Whether the hub has changed. A new hub may lack reports that the previous one confirmed."""


def plan_message(envelope: Envelope, result: ReceiveResult, *, is_first: bool, hub_epoch: str) -> MessagePlan:
    """Decide how the agent must react to the sequence number and sender of a server message.

    The agent may have to resynchronize its cached objects or resend its status reports. The message must not
    be a duplicate.

    Args:
        envelope: The message.
        result: How the message relates to the previous message on its MQTT topic.
        is_first: Whether it is the first message on its topic since the agent connected or timed out.
        hub_epoch: The ID of the sender's broker connection in the previous message on any topic, or "" if
            there was no previous message.
    """
    # The first message always has a new epoch, and the resync that the agent has already requested covers
    # everything before it. HELLO is an exception, because a hub that has just connected may have missed
    # that request.
    is_hello = envelope.kind == MessageKind.HELLO
    is_new_hub = result is ReceiveResult.NEW_EPOCH and (is_hello or not is_first)
    return MessagePlan(
        needs_resync=is_new_hub or result is ReceiveResult.GAP,
        # A node that was offline has missed the HELLO of the new hub, so the epochs are compared too.
        repeat_reports=envelope.epoch != hub_epoch and (is_new_hub or bool(hub_epoch)),
    )


@dataclass(frozen=True, slots=True)
class MessagePosition:
    """The position of a message among all messages that one server has sent on an MQTT topic."""

    hub: str
    connection: int
    seq: int


def position_of(envelope: Envelope) -> MessagePosition:
    """Return the sender, connection number and sequence number of a message from the server.

    The first two come from the message's `epoch` field, which has the form "SENDER.CONNECTION_NUMBER". It
    identifies one connection of the sender to the MQTT broker.
    """
    hub, _, connection = envelope.epoch.partition(".")
    return MessagePosition(hub, int(connection) if connection.isdecimal() else 0, envelope.seq)


def is_stale(position: MessagePosition, newest: MessagePosition | None) -> bool:
    """Return whether a server message is a duplicate, or older than one already received.

    Only messages from the same sender are compared. The agent must drop a stale message, because it could
    delete current pods or restore deleted pods.
    """
    if newest is None or newest.hub != position.hub:
        return False
    return (position.connection, position.seq) <= (newest.connection, newest.seq)
