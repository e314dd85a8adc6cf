"""Tracks the epochs and sequence numbers of the hub's messages. `resync_state` contains the rules."""

import msgspec

from edgekube.node.link.resync_state import MessagePlan, MessagePosition, is_stale, plan_message, position_of
from edgekube.transport.sequence import ReceiveResult, SequenceReceiver
from edgekube.transport.wire import Ack, Envelope


class HubSequences:
    """The agent's position in two sequences: the messages for this node, and the broadcasts to all nodes."""

    def __init__(self) -> None:
        self._direct = SequenceReceiver()
        self._broadcast = SequenceReceiver()
        # Unlike the receivers, these two survive a reconnection.
        self._hub_epoch = ""
        self._newest_by_topic: dict[str, MessagePosition] = {}

    def receive(self, topic: str, envelope: Envelope, *, is_broadcast: bool) -> MessagePlan | None:
        """Record a message and return how to react to it. Return None if it is stale or a duplicate."""
        position = position_of(envelope)
        if is_stale(position, self._newest_by_topic.get(topic)):
            return None
        self._newest_by_topic[topic] = position
        receiver = self._broadcast if is_broadcast else self._direct
        is_first = not receiver.epoch
        result = receiver.receive(envelope)
        if result is ReceiveResult.DUPLICATE:
            return None
        plan = plan_message(envelope, result, is_first=is_first, hub_epoch=self._hub_epoch)
        self._hub_epoch = envelope.epoch
        return plan

    def accept_snapshot(self, envelope: Envelope, broadcast_seq: int) -> bool:
        """Continue the broadcast sequence after `broadcast_seq`, the last broadcast that a snapshot includes.

        The next broadcast then shows whether one was lost, and it is not mistaken for the start of an epoch.

        Returns:
            False if a later broadcast has already arrived. The snapshot would undo it and must not be used.
        """
        if self._broadcast.epoch == envelope.epoch and self._broadcast.seq > broadcast_seq:
            return False
        self._broadcast.receive(msgspec.structs.replace(envelope, seq=broadcast_seq))
        return True

    def acknowledgment(self) -> Ack:
        """Return the ACK for all messages that have arrived so far."""
        epoch = self._direct.epoch
        broadcast_seq = self._broadcast.seq if self._broadcast.epoch == epoch else 0
        return Ack(epoch, self._direct.seq, broadcast_seq)

    def restart(self) -> None:
        """Treat the next message on each topic as the start of its sequence. A resync must follow."""
        self._direct.reset()
        self._broadcast.reset()

    def accept_stale(self) -> None:
        """Accept the next message on each topic even if it seems to be stale."""
        self._newest_by_topic.clear()
