"""Receives the hub's messages: applies them to the cluster cache and writes them to disk."""

import asyncio
import logging
from collections.abc import Callable
from pathlib import Path

import msgspec

from edgekube.node.link.desired_state import DesiredState
from edgekube.node.link.desired_state_file import DesiredStateFile, Record
from edgekube.transport.base import Message, Transport
from edgekube.transport.sequence import MessageDispatcher, ReceiveResult, SequenceReceiver
from edgekube.transport.topics import Topics
from edgekube.transport.wire import Ack, Envelope, MessageKind, ObjectDelta, Objects, SnapshotEnd

log = logging.getLogger(__name__)

ACKNOWLEDGED = (MessageKind.OBJECTS, MessageKind.SNAPSHOT_END)
DISK_PAUSE = 30.0
"""Seconds until a failed write to disk is tried again."""


class Inbound:
    """
    The desired state, kept up to date. `want` asks for a resync; `hub_changed` is called when another hub than before speaks.

    `satisfied` is called when a resync came through; `acknowledge` when messages are on disk.
    """

    def __init__(
        self, directory: Path, *, want: Callable[[], None], satisfied: Callable[[], None],
        acknowledge: Callable[[Ack], None], hub_changed: Callable[[], None],
    ) -> None:  # fmt: skip
        self.desired = DesiredState()
        self.switch = MessageDispatcher()
        self._want, self._satisfied, self._acknowledge = want, satisfied, acknowledge
        self._own, self._broadcast = SequenceReceiver(), SequenceReceiver()
        self._hub_changed, self._hub_epoch = hub_changed, ""
        self._newest: dict[str, tuple[str, int, int]] = {}
        """By topic, across connections: the hub's run, its connection's number, and the message's."""
        self._disk = DesiredStateFile(directory)
        self._unsaved: list[Record] = []
        self._dirty = asyncio.Event()
        self._owed = False
        self.switch.register(MessageKind.OBJECTS, Objects, lambda _e, body: self._take(body.deltas))
        self.switch.register(MessageKind.SNAPSHOT_END, SnapshotEnd, self._compare)
        stored = self._disk.load()
        self.desired.apply(stored.deltas)
        self._complete = stored.complete
        if stored.complete:
            self.desired.is_synced()

    def subscribe(self, transport: Transport, topics: Topics, node: str) -> None:
        """Listen."""
        transport.subscribe(topics.to_node(node), lambda message: self._arrive(message, self._own))
        transport.subscribe(topics.broadcast, lambda message: self._arrive(message, self._broadcast))

    def restart(self) -> None:
        """Take whatever comes next as the start: there is a new connection, and a resync to come."""
        self._own.reset()
        self._broadcast.reset()

    def forget_order(self) -> None:
        """Take even what seems overtaken: nothing else has come for long."""
        self._newest.clear()

    async def save(self) -> None:
        """Write what is new to disk, then acknowledge it; until cancelled."""
        while True:
            await self._dirty.wait()
            self._dirty.clear()
            epoch, seq = self._own.epoch, self._own.seq
            broadcast = self._broadcast.seq if self._broadcast.epoch == epoch else 0
            batch, self._unsaved = self._unsaved, []
            owed, self._owed = self._owed, False
            if batch and not await self._write(batch):
                self._unsaved, self._owed = batch + self._unsaved, self._owed or owed
                self._dirty.set()
                await asyncio.sleep(DISK_PAUSE)
            elif owed:
                self._acknowledge(Ack(epoch, seq, broadcast))

    def _arrive(self, message: Message, receiver: SequenceReceiver) -> None:
        envelope = self.switch.decode(message.payload)
        if envelope is None or self._is_overtaken(message.topic, envelope):
            return
        first = not receiver.epoch
        verdict = receiver.receive(envelope)
        if verdict is ReceiveResult.DUPLICATE:
            return
        # The first message of a connection is no surprise: the resync asked for at its start covers
        # what came before. Unless it is a hub that says hello: it may not have heard us ask.
        anew = verdict is ReceiveResult.NEW_EPOCH and (envelope.kind == MessageKind.HELLO or not first)
        # Remembered across connections: a node that was away missed the new hub's hello.
        if self._hub_epoch != envelope.epoch and (anew or self._hub_epoch):
            self._hub_changed()
        self._hub_epoch = envelope.epoch
        if anew or verdict is ReceiveResult.GAP:
            log.info("requesting a resync: %s", verdict.value)
            self._want()
        if envelope.kind != MessageKind.HELLO:
            self.switch.dispatch(envelope)
        if receiver is self._own and envelope.kind in ACKNOWLEDGED:
            self._owed = True
        self._dirty.set()

    def _is_overtaken(self, topic: str, envelope: Envelope) -> bool:
        """Tell whether the same hub has said something later: an old message would remove pods, or bring some back."""
        run, _, connection = envelope.epoch.partition(".")
        place, newest = (
            (run, int(connection) if connection.isdecimal() else 0, envelope.seq),
            self._newest.get(topic),
        )
        if newest is not None and newest[0] == run and place <= newest:
            return True
        self._newest[topic] = place
        return False

    def _take(self, deltas: tuple[ObjectDelta, ...]) -> None:
        self._store(Record(self.desired.apply(deltas)))

    def _compare(self, envelope: Envelope, end: SnapshotEnd) -> None:
        """Take the hub's list of everything: drop what is not on it, ask again for what is missing here."""
        if self._broadcast.epoch == envelope.epoch and self._broadcast.seq > end.broadcast_seq:
            log.info("requesting a resync: a broadcast has overtaken the answer")
            self._want()
            return
        # So the next broadcast is no new hub's, and shows whether one was lost.
        self._broadcast.receive(msgspec.structs.replace(envelope, seq=end.broadcast_seq))
        removed = self.desired.apply(self.desired.surplus(end.digest, end.equal_buckets))
        if self.desired.missing(end.digest):
            self._store(Record(removed))
            log.info("requesting a resync: objects are missing")
            self._want()
            return
        self._store(Record(removed, complete=True))
        self.desired.is_synced()
        self._satisfied()

    def _store(self, record: Record) -> None:
        completed = record.complete is not None and record.complete != self._complete
        if completed:
            self._complete = bool(record.complete)
        if record.deltas or completed:
            self._unsaved.append(record)

    async def _write(self, batch: list[Record]) -> bool:
        deltas = tuple(delta for record in batch for delta in record.deltas)
        complete = next((r.complete for r in reversed(batch) if r.complete is not None), None)
        try:
            await asyncio.to_thread(self._disk.append, Record(deltas, complete))
        except OSError as error:
            log.error("cannot write the desired state to disk, retrying: %s", error)  # noqa: TRY400 - expected, no traceback
            return False
        return True
