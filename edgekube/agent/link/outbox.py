"""Holds the reports that the server has not confirmed yet, only the newest for each subject.

Each subject, such as one pod's status or one event, has a key that is called its slot. A new report replaces
the previous report with the same slot. A report is resent until the server confirms that it has stored the
report. Some confirmed reports are retained, so that they can be sent again after the server restarts.

The code in this module does no I/O. The caller supplies the time.
"""

from collections import OrderedDict
from collections.abc import Hashable, Iterable
from dataclasses import dataclass, field

from edgekube.protocol.wire import MessageKind

FIRST_RETRY_SECONDS = 20.0
"""The delay before an unconfirmed report is first repeated. It doubles with each repetition."""
MAX_RETRY_SECONDS = 300.0
"""The longest delay between repetitions."""
TELEMETRY = frozenset({MessageKind.EVENT, MessageKind.STATS})
EVENT_BATCH_SECONDS = 0.25
"""The time that an event waits so that it can be sent together with another report.

Each message wakes the broker and the hub, and causes a response.
"""
MAX_SLOTS = 4096
"""The maximum number of slots. The oldest slots are dropped above this limit."""


@dataclass(slots=True)
class Item:
    """A message, such as a pod status, that is queued for the server, with its delivery state."""

    kind: MessageKind
    body: object
    retain: bool
    """Whether the report is kept after its confirmation, so that it can be sent again to a restarted hub."""
    needs_confirmation: bool
    """Whether the hub confirms this report. If not, it is sent only once."""
    seq: int = 0
    """The sequence number with which the report was last sent, or 0 if this version has not been sent."""
    due: float = 0.0
    delay: float = FIRST_RETRY_SECONDS
    done: bool = False

    @property
    def deadline(self) -> float:
        """The latest time at which this queued message is sent to the server.

        An event may wait briefly, so that it can be sent together with other messages.
        """
        return self.due + EVENT_BATCH_SECONDS if self.due and self.kind is MessageKind.EVENT else self.due


@dataclass(slots=True)
class Outbox:
    """The queue of reports for the server, such as pod statuses and events.

    It keeps only the newest report for each subject, such as one pod. Subjects stay in the order in which
    they were first queued.
    """

    _items: OrderedDict[Hashable, Item] = field(default_factory=OrderedDict)

    def __len__(self) -> int:
        return sum(not item.done for item in self._items.values())

    def put(
        self,
        slot: Hashable,
        kind: MessageKind,
        body: object,
        *,
        retain: bool = False,
        needs_confirmation: bool = True,
        due: float = 0.0,
    ) -> None:
        """Queue a report for the server, replacing any earlier report about the same subject.

        Args:
            slot: The subject of the report, such as `("pod", uid)`.
            kind: The kind of message.
            body: The message body. Nothing happens if it equals the body that is already queued for this
                subject.
            retain: Whether to keep the report after its confirmation, to send it again to a restarted server.
            needs_confirmation: Whether the server confirms the report. If not, it is sent only once.
            due: The earliest time to send it, on the event loop's clock.
        """
        old = self._items.get(slot)
        if old is not None and old.body == body:
            return
        if old is not None and not old.seq:
            # Keep the earlier due time, so that repeated replacements cannot postpone the report forever.
            due = min(due, old.due)
        self._items[slot] = Item(kind, body, retain, needs_confirmation, due=due)
        while len(self._items) > MAX_SLOTS:
            self._items.popitem(last=False)

    def drop(self, slots: Iterable[Hashable]) -> None:
        """Remove the messages with the keys in `slots` from the queue of messages for the server.

        Unknown keys are ignored.
        """
        for slot in slots:
            self._items.pop(slot, None)

    def due(self, now: float) -> tuple[Hashable, ...]:
        """Return the keys of the queued messages that must be sent to the server now.

        Events and metrics come last.
        """
        if (deadline := self.next_due()) is None or deadline > now:
            return ()
        slots = (slot for slot, item in self._items.items() if not item.done and item.due <= now)
        return tuple(sorted(slots, key=lambda slot: self._items[slot].kind in TELEMETRY))

    def next_due(self) -> float | None:
        """Return when the next queued message must be sent to the server, or None if none waits."""
        return min((item.deadline for item in self._items.values() if not item.done), default=None)

    def get(self, slot: Hashable) -> Item | None:
        """Return the message that is queued for the server under the key `slot`, or None."""
        return self._items.get(slot)

    def sent(self, slot: Hashable, seq: int, now: float) -> None:
        """Record that a report was sent to the server, and schedule the next retry.

        Args:
            slot: The key that identifies the report's subject, such as `("pod", uid)`.
            seq: The sequence number of the message.
            now: The time on the event loop's clock, in seconds.
        """
        item = self._items[slot]
        item.seq = seq
        item.due = now + item.delay
        item.delay = min(item.delay * 2, MAX_RETRY_SECONDS)
        if not item.needs_confirmation:
            self._finish(slot, item)

    def confirm(self, seqs: Iterable[int]) -> None:
        """Mark the queued status reports with these sequence numbers as confirmed by the server.

        If a report was replaced after it was sent, its replacement still has to be sent.
        """
        confirmed_seqs = set(seqs) - {0}
        for slot, item in tuple(self._items.items()):
            if item.seq in confirmed_seqs:
                self._finish(slot, item)

    def resend(self, *, everything: bool) -> None:
        """Schedule all queued reports that the server has not confirmed to be resent now.

        If `everything` is true, the confirmed reports that are still in the queue are sent too. Use that
        option after the server has restarted.
        """
        for item in self._items.values():
            if everything or not item.done:
                item.done = False
                item.due = 0.0
                item.delay = FIRST_RETRY_SECONDS

    def repeat(self, slots: Iterable[Hashable]) -> None:
        """Schedule the reports with these queue keys to be resent to the server now.

        They are sent even if the server has already confirmed them. Keys without a report are ignored.
        """
        for item in filter(None, map(self._items.get, slots)):
            item.done = False
            item.due = 0.0
            item.delay = FIRST_RETRY_SECONDS
            # A late confirmation of the previous message must not cancel the repetition.
            item.seq = 0

    def _finish(self, slot: Hashable, item: Item) -> None:
        item.done = True
        if not item.retain:
            del self._items[slot]
