"""Sends the contents of the outbox to the hub, and handles the hub's responses to them."""

import asyncio
from collections.abc import Hashable, Iterable
from contextlib import suppress

import msgspec

from edgekube.node.link.connection import HubConnection
from edgekube.node.link.outbox import Outbox
from edgekube.transport.base import Disconnected
from edgekube.transport.sequence import encode
from edgekube.transport.stats_delta import encode_delta
from edgekube.transport.wire import MAX_BUNDLED, Ack, Bundle, MessageKind, Request, StatsReport, Written

MAX_BUNDLED_BYTES = 16 << 10
"""Reports are sent in separate messages if one of them is larger than this."""
STATS_SLOT = "stats"


class ReportSender:
    """Sends each report when it is due, and repeats it until the hub confirms it."""

    def __init__(self, connection: HubConnection, outbox: Outbox, *, node: str) -> None:
        self._connection = connection
        self._outbox = outbox
        self._node = node
        self._wakeup = asyncio.Event()
        self._last_summary = b""

    async def run(self) -> None:
        """Send reports while the agent is connected, until canceled."""
        loop = asyncio.get_running_loop()
        while True:
            await self._connection.connected.wait()
            self._wakeup.clear()
            slots = self._outbox.due(loop.time())[:MAX_BUNDLED]
            if slots:
                await self._connection.publish(*self._encode(slots))
                continue
            with suppress(TimeoutError):
                async with asyncio.timeout_at(self._outbox.next_due()):
                    await self._wakeup.wait()

    def wake(self) -> None:
        """Check the outbox again. Call this after you have changed the outbox directly."""
        self._wakeup.set()

    def send(
        self,
        slot: Hashable,
        kind: MessageKind,
        *,
        body: object,
        retain: bool = False,
        needs_confirmation: bool = True,
    ) -> None:
        """Queue a message.

        Args:
            slot: The subject of the message. It replaces an earlier message with the same subject.
            kind: The kind of the message.
            body: The body, as a struct from `edgekube.transport.wire`.
            retain: Whether to keep the message after its confirmation, and send it again to a new hub.
            needs_confirmation: Whether the hub confirms this kind of message. If not, it is sent only once.
        """
        self._outbox.put(slot, kind, body, retain=retain, needs_confirmation=needs_confirmation)
        self.wake()

    def send_ack(self, ack: Ack) -> None:
        """Queue an acknowledgment of the hub's messages."""
        self.send("ack", MessageKind.ACK, body=ack, needs_confirmation=False)

    def send_request(self, request: Request) -> None:
        """Queue a request. Raise Disconnected if the agent is not connected to a broker."""
        if not self._connection.connected.is_set():
            raise Disconnected(self._node)
        self.send(("request", request.id), MessageKind.REQUEST, body=request, needs_confirmation=False)

    def confirm(self, written: Written) -> None:
        """Stop repeating the reports that the hub has written. Confirmations for other epochs are ignored."""
        if written.epoch == self._connection.sequence.epoch:
            self._outbox.confirm(written.seqs)

    def repeat_unconfirmed(self) -> None:
        """Send all unconfirmed reports now."""
        self._outbox.resend(everything=False)
        self.wake()

    def repeat_all(self) -> None:
        """Send all reports again, including those that the hub has confirmed.

        The server's store may have lost them in a power cut or a restore.
        """
        self._outbox.resend(everything=True)
        self.wake()

    def repeat_full_stats(self) -> None:
        """Send the whole metrics summary, because the hub lacks the base of the last delta."""
        if item := self._outbox.get(STATS_SLOT):
            self._last_summary = b""
            item.done = False
            item.due = 0.0
            self.wake()

    def _encode(self, slots: Iterable[Hashable]) -> list[bytes]:
        """Number and encode the reports in `slots`. A bundle needs fewer bytes and less time on the hub."""
        sequence = self._connection.sequence
        envelopes = []
        for slot in slots:
            if item := self._outbox.get(slot):
                kind, body = self._as_delta(item.kind, item.body)
                envelopes.append(sequence.wrap(kind, msgspec.msgpack.encode(body)))
                self._outbox.sent(slot, sequence.seq, asyncio.get_running_loop().time())
        if len(envelopes) > 1 and all(len(each.body) <= MAX_BUNDLED_BYTES for each in envelopes):
            return [encode(sequence.epoch, sequence.seq, MessageKind.BUNDLE, Bundle(tuple(envelopes)))]
        return [
            encode(each.epoch, each.seq, MessageKind(each.kind), msgspec.Raw(each.body)) for each in envelopes
        ]

    def _as_delta(self, kind: MessageKind, body: object) -> tuple[MessageKind, object]:
        """Replace a metrics summary with its difference from the previous one, if possible."""
        if not isinstance(body, StatsReport):
            return kind, body
        delta = encode_delta(self._last_summary, body.summary)
        self._last_summary = body.summary
        return (kind, body) if delta is None else (MessageKind.STATS_DELTA, delta)
