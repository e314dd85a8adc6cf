"""Holds the reports that the hub has not confirmed yet, keeping only the newest for each subject.

Each subject, such as one pod's status or one event, has a slot. A new report replaces the previous one in its
slot. A report is repeated until the hub confirms it with WRITTEN. Some confirmed reports are retained, so
that they can be sent again after the hub restarts.

The code in this module does no I/O. The caller supplies the time.
"""

from collections import OrderedDict
from collections.abc import Hashable, Iterable
from dataclasses import dataclass, field

from edgekube.transport.wire import MessageKind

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
    """A report in the outbox, together with its delivery state."""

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
        """The time at which the report is sent even if no other report is due."""
        return self.due + EVENT_BATCH_SECONDS if self.due and self.kind is MessageKind.EVENT else self.due


@dataclass(slots=True)
class Outbox:
    """The node's outgoing reports by slot, in the order in which the slots were first filled."""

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
        """Queue a report, replacing the previous one in its slot.

        Args:
            slot: The subject of the report, such as `("pod", uid)`.
            kind: The kind of message.
            body: The message body. Nothing happens if it equals the body that is already in the slot.
            retain: Whether to keep the report after its confirmation, to send it again to a restarted hub.
            needs_confirmation: Whether the hub confirms the report. If not, it is sent only once.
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
        """Remove these slots, and ignore those that do not exist."""
        for slot in slots:
            self._items.pop(slot, None)

    def due(self, now: float) -> tuple[Hashable, ...]:
        """Return the slots that must be sent now. Events and metrics come last."""
        if (deadline := self.next_due()) is None or deadline > now:
            return ()
        slots = (slot for slot, item in self._items.items() if not item.done and item.due <= now)
        return tuple(sorted(slots, key=lambda slot: self._items[slot].kind in TELEMETRY))

    def next_due(self) -> float | None:
        """Return the time at which the next report must be sent, or None if none is waiting."""
        return min((item.deadline for item in self._items.values() if not item.done), default=None)

    def get(self, slot: Hashable) -> Item | None:
        """Return the report in a slot, or None if the slot is empty."""
        return self._items.get(slot)

    def sent(self, slot: Hashable, seq: int, now: float) -> None:
        """Record that a report was sent, and schedule its repetition.

        Args:
            slot: The slot of the report.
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
        """Mark the reports with these sequence numbers as confirmed.

        A report that was replaced after it was sent remains due.
        """
        confirmed_seqs = set(seqs) - {0}
        for slot, item in tuple(self._items.items()):
            if item.seq in confirmed_seqs:
                self._finish(slot, item)

    def resend(self, *, everything: bool) -> None:
        """Make all unconfirmed reports due now.

        If `everything` is true, the retained reports become due too. Use this after the hub has restarted.
        """
        for item in self._items.values():
            if everything or not item.done:
                item.done = False
                item.due = 0.0
                item.delay = FIRST_RETRY_SECONDS

    def repeat(self, slots: Iterable[Hashable]) -> None:
        """Make these slots due now, even if the hub has confirmed them. Empty slots are ignored."""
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
