"""Applies the server's messages to the agent's object cache.

It also detects lost messages, after which the agent must resynchronize the cache with the server.
"""

import logging
from collections.abc import Callable

from edgekube.agent.link.desired_state import DesiredState
from edgekube.agent.link.desired_state_file import Record
from edgekube.agent.link.desired_state_writer import DesiredStateWriter
from edgekube.agent.link.hub_sequences import HubSequences
from edgekube.agent.link.resync import ResyncLoop
from edgekube.agent.link.resync_state import ResyncEvent
from edgekube.protocol.base import Message
from edgekube.protocol.sequence import MessageDispatcher
from edgekube.protocol.wire import Envelope, MessageKind, Objects, SnapshotEnd

log = logging.getLogger(__name__)

ACKNOWLEDGED_KINDS = (MessageKind.OBJECTS, MessageKind.SNAPSHOT_END)


class Inbound:
    """Applies the server's object updates to the agent's cache, and dispatches other messages.

    It handles the message kinds OBJECTS, SNAPSHOT_END and HELLO itself. When the agent starts to receive from
    a server that is new, has restarted or has reconnected to the MQTT broker, it first calls `repeat_reports`
    to resend the node's status reports.
    """

    def __init__(
        self,
        dispatcher: MessageDispatcher,
        desired: DesiredState,
        *,
        sequences: HubSequences,
        writer: DesiredStateWriter,
        resync: ResyncLoop,
        repeat_reports: Callable[[], None],
    ) -> None:
        self._dispatcher = dispatcher
        self._desired = desired
        self._sequences = sequences
        self._writer = writer
        self._resync = resync
        self._repeat_reports = repeat_reports
        dispatcher.register(MessageKind.OBJECTS, Objects, self._apply_objects)
        dispatcher.register(MessageKind.SNAPSHOT_END, SnapshotEnd, self._finish_snapshot)

    def receive(self, message: Message, *, is_broadcast: bool) -> None:
        """Handle a server message from this node's MQTT topic or from the topic for all nodes."""
        envelope = self._dispatcher.decode(message.payload)
        if envelope is None:
            return
        plan = self._sequences.receive(message.topic, envelope, is_broadcast=is_broadcast)
        if plan is None:
            return
        if plan.repeat_reports:
            self._repeat_reports()
        if plan.needs_resync:
            self._request_resync("a message was lost, or the server has reconnected to the MQTT broker")
        if envelope.kind != MessageKind.HELLO:
            self._dispatcher.dispatch(envelope)
        self._writer.write_soon(acknowledge=not is_broadcast and envelope.kind in ACKNOWLEDGED_KINDS)

    def _apply_objects(self, _envelope: Envelope, objects: Objects) -> None:
        self._writer.add(Record(self._desired.apply(objects.deltas)))

    def _finish_snapshot(self, envelope: Envelope, end: SnapshotEnd) -> None:
        """Complete a resync with the server's list of the objects that this node should have.

        Delete the cached objects that are not listed, and check that all listed objects have arrived.
        """
        if not self._sequences.accept_snapshot(envelope, end.broadcast_seq):
            self._request_resync("a newer broadcast arrived before the end of the server's snapshot")
            return
        removed = self._desired.apply(self._desired.surplus({*end.digest, *end.kept}, end.equal_buckets))
        if self._desired.missing(end.digest):
            self._writer.add(Record(removed))
            self._request_resync("objects are missing from the node's cache after the server's snapshot")
            return
        self._writer.add(Record(removed, complete=True))
        self._desired.mark_synced()
        self._resync.handle(ResyncEvent.SNAPSHOT_COMPLETE)

    def _request_resync(self, reason: str) -> None:
        log.info("requesting a resync of the node's objects from the server: %s", reason)
        self._resync.handle(ResyncEvent.RESYNC_NEEDED)
