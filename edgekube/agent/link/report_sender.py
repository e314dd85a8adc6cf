"""Sends the node's queued status reports, events and metrics to the server.

It also handles the server's responses.
"""

import asyncio
import math
import time
from collections.abc import Hashable, Iterable
from contextlib import suppress

import msgspec

from edgekube.agent.link.connection import HubConnection
from edgekube.agent.link.outbox import Outbox
from edgekube.lib.clock import Clock
from edgekube.lib.tasks import time_limit_at
from edgekube.protocol.base import Disconnected
from edgekube.protocol.sequence import encode
from edgekube.protocol.stats_delta import encode_delta
from edgekube.protocol.wire import (
    MAX_BUNDLED,
    Ack,
    Bundle,
    CopyChecks,
    LocalVolumeReport,
    MessageKind,
    Ping,
    Request,
    StatsReport,
    Written,
)

MAX_BUNDLED_BYTES = 16 << 10
"""Reports are sent in separate messages if one of them is larger than this."""
STATS_SLOT = "stats"


class ReportSender:
    """Sends the node's queued status reports, events and metrics to the server.

    Each is sent at its scheduled time. Status reports and events are resent until the server confirms them.
    """

    def __init__(
        self, connection: HubConnection, outbox: Outbox, *, node: str, clock: Clock = time.time
    ) -> None:
        self._clock = clock
        self._connection = connection
        self._outbox = outbox
        self._node = node
        self._wakeup = asyncio.Event()
        self._last_summary = b""

    async def run(self) -> None:
        """Send queued status reports to the server whenever the agent is connected, until canceled."""
        loop = asyncio.get_running_loop()
        while True:
            await self._connection.connected.wait()
            self._wakeup.clear()
            slots = self._outbox.due(loop.time())[:MAX_BUNDLED]
            if slots:
                await self._connection.publish(*self._encode(slots))
                continue
            with suppress(TimeoutError):
                async with time_limit_at(self._outbox.next_due()):
                    await self._wakeup.wait()

    def wake(self) -> None:
        """Wake the task that sends queued status reports to the server.

        Call this after you have changed the queue directly.
        """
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
        """Queue a message for the server.

        Args:
            slot: A key for the subject of the message. The message replaces a queued message with the same
                key.
            kind: The kind of the message.
            body: The body, as a struct from `edgekube.protocol.wire`.
            retain: Whether to keep the message after its confirmation, and resend it if the server restarts
                or changes.
            needs_confirmation: Whether the server confirms this kind of message. If not, it is sent only
                once.
        """
        self._outbox.put(slot, kind, body, retain=retain, needs_confirmation=needs_confirmation)
        self.wake()

    def send_ack(self, ack: Ack) -> None:
        """Queue an acknowledgment of the messages that the agent has received from the server."""
        self.send("ack", MessageKind.ACK, body=ack, needs_confirmation=False)

    def answer_ping(self) -> None:
        """Queue the response to the server's PING."""
        self.send("ping", MessageKind.PING, body=Ping(), needs_confirmation=False)

    def send_request(self, request: Request) -> None:
        """Queue a request for the server. Raise Disconnected if no MQTT broker is connected."""
        if not self._connection.connected.is_set():
            raise Disconnected(self._node)
        self.send(("request", request.id), MessageKind.REQUEST, body=request, needs_confirmation=False)

    def confirm(self, written: Written) -> None:
        """Stop resending the status reports that the server confirms it has stored.

        A confirmation that is addressed to a different agent process, such as an earlier one, is ignored.
        """
        if written.epoch == self._connection.sequence.epoch:
            self._outbox.confirm(written.seqs)

    def repeat_unconfirmed(self) -> None:
        """Resend all status reports whose storage the server has not confirmed yet."""
        self._outbox.resend(everything=False)
        self.wake()

    def repeat_all(self) -> None:
        """Resend all status reports, including those that the server has already confirmed.

        The server's datastore may have lost them in a power cut or when a backup was restored.
        """
        self._outbox.resend(everything=True)
        self.wake()

    def repeat_full_stats(self) -> None:
        """Send the node's complete metrics summary to the server, instead of only its changes.

        Metrics are normally sent as a difference from the previous summary. That fails if the server lacks
        the previous summary.
        """
        if item := self._outbox.get(STATS_SLOT):
            self._last_summary = b""
            item.done = False
            item.due = 0.0
            self.wake()

    def _encode(self, slots: Iterable[Hashable]) -> list[bytes]:
        """Assign sequence numbers to queued status reports for the server, and encode them.

        `slots` contains the queue keys of the reports. Small reports are combined into one message, which
        saves bytes and processing time on the server.
        """
        sequence = self._connection.sequence
        envelopes = []
        for slot in slots:
            if item := self._outbox.get(slot):
                kind, body = self._as_delta(item.kind, item.body)
                if isinstance(body, LocalVolumeReport):
                    body = msgspec.structs.replace(body, sent_at=self._clock())
                elif isinstance(body, CopyChecks):
                    body = CopyChecks(body.times, math.ceil(asyncio.get_running_loop().time()))
                envelopes.append(sequence.wrap(kind, msgspec.msgpack.encode(body)))
                self._outbox.sent(slot, sequence.seq, asyncio.get_running_loop().time())
        if len(envelopes) > 1 and all(len(each.body) <= MAX_BUNDLED_BYTES for each in envelopes):
            return [encode(sequence.epoch, sequence.seq, MessageKind.BUNDLE, Bundle(tuple(envelopes)))]
        return [
            encode(each.epoch, each.seq, MessageKind(each.kind), msgspec.Raw(each.body)) for each in envelopes
        ]

    def _as_delta(self, kind: MessageKind, body: object) -> tuple[MessageKind, object]:
        """Replace a metrics summary with its difference from the previous summary, if possible."""
        if not isinstance(body, StatsReport):
            return kind, body
        delta = encode_delta(self._last_summary, body.summary)
        self._last_summary = body.summary
        return (kind, body) if delta is None else (MessageKind.STATS_DELTA, delta)
