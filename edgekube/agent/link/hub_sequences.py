"""Tracks the sequence numbers of the server's messages to detect loss and duplicates.

It also tracks the ID of the sender's connection to the MQTT broker, which is called the epoch. The module
`resync_state` decides how the agent reacts to a lost message or a new epoch.
"""

import msgspec

from edgekube.agent.link.resync_state import MessagePlan, MessagePosition, is_stale, plan_message, position_of
from edgekube.protocol.sequence import ReceiveResult, SequenceReceiver
from edgekube.protocol.wire import Ack, Envelope


class HubSequences:
    """Tracks the sequence numbers of the messages that the agent has received from the server.

    Messages for this node and broadcasts to all nodes are numbered separately.
    """

    def __init__(self) -> None:
        self._direct = SequenceReceiver()
        self._broadcast = SequenceReceiver()
        # Unlike the receivers, these two survive a reconnection.
        self._hub_epoch = ""
        self._newest_by_topic: dict[str, MessagePosition] = {}

    def receive(self, topic: str, envelope: Envelope, *, is_broadcast: bool) -> MessagePlan | None:
        """Record the sequence number of a server message, and return how the agent must react.

        The agent may have to resynchronize its objects or resend its status reports. The result is None if
        the message is outdated or a duplicate.

        Args:
            topic: The MQTT topic on which the message arrived.
            is_broadcast: Whether the topic is the one for all nodes instead of this node's own topic. The
                sequence numbers of the two topics are tracked separately.
        """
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
        """Set the expected broadcast sequence number after a snapshot of the node's objects arrives.

        `broadcast_seq` is the number of the last server broadcast that the snapshot includes. The agent can
        then detect from the next broadcast whether any were lost, instead of treating it as the start of a
        new sequence.

        Returns:
            False if a later broadcast has already arrived. The snapshot would undo that broadcast and must
            not be used.
        """
        if self._broadcast.epoch == envelope.epoch and self._broadcast.seq > broadcast_seq:
            return False
        self._broadcast.receive(msgspec.structs.replace(envelope, seq=broadcast_seq))
        return True

    def acknowledgment(self) -> Ack:
        """Return an acknowledgment for all messages received from the server so far."""
        epoch = self._direct.epoch
        broadcast_seq = self._broadcast.seq if self._broadcast.epoch == epoch else 0
        return Ack(epoch, self._direct.seq, broadcast_seq)

    def restart(self) -> None:
        """Treat the server's next message on each MQTT topic as the start of a new sequence.

        The agent must then resynchronize its objects with the server.
        """
        self._direct.reset()
        self._broadcast.reset()

    def accept_stale(self) -> None:
        """Accept the server's next message on each MQTT topic, even if it appears to be outdated."""
        self._newest_by_topic.clear()
