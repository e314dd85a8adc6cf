"""Keeps the node's recent Kubernetes events, and all that the server has not yet stored.

The total size is limited, so that a long outage cannot exhaust the memory. The code in this module does no
I/O.
"""

from collections.abc import Hashable, Iterator

import msgspec

from edgekube.agent.link.outbox import Outbox
from edgekube.agent.state.reporter import NodeEvent
from edgekube.api.edge.cron_pods import OFFLINE_UID_PREFIX
from edgekube.protocol.wire import EventReport, MessageKind

MAX_BYTES = 256 << 10
MAX_MESSAGE_LENGTH = 1024
RECENT_EVENTS = 128
"""The number of newest events that are kept even after the hub has confirmed them.

These events are served by the local API, a small Kubernetes API on the node that lets root use kubectl while
the node is offline. See `edgekube.agent.app.local_api`.
"""
DROPPED = "EventsDropped"


def _slot(report: EventReport) -> Hashable:
    return "event", report.uid, report.field_path, report.reason, report.message, report.first


def stays_on_node(event: NodeEvent) -> bool:
    """Return True if an event must not be sent to the server.

    This includes events of offline CronJob runs, because the server does not know their pods.
    """
    return event.is_local or event.uid.startswith(OFFLINE_UID_PREFIX)


class EventJournal:
    """Stores the node's Kubernetes events and queues them for sending to the server.

    When the events exceed `MAX_BYTES` in total, the oldest are dropped. A single EventsDropped event reports
    the loss.
    """

    def __init__(self, outbox: Outbox, node: str) -> None:
        self._outbox = outbox
        self._node = node
        self._events: dict[Hashable, tuple[EventReport, int]] = {}
        """Each event with its encoded size in bytes, oldest first."""
        self._bytes = 0
        self._gap: EventReport | None = None

    def __iter__(self) -> Iterator[EventReport]:
        yield from [self._gap] if self._gap else ()
        yield from (report for report, _ in self._events.values())

    def add(self, report: EventReport, *, due: float | None = 0.0) -> None:
        """Store a Kubernetes event, and queue it for sending to the server.

        Args:
            report: The event.
            due: The earliest time to send it, on the event loop's clock. None means that it is never sent.
        """
        report = msgspec.structs.replace(report, message=report.message[:MAX_MESSAGE_LENGTH])
        slot = _slot(report)
        size = len(msgspec.msgpack.encode(report))
        if due is not None:
            self._outbox.put(slot, MessageKind.EVENT, report, due=due)
        if report.reason == DROPPED:
            self._gap = report
            return
        self._remove(slot)
        self._events[slot] = (report, size)
        self._bytes += size
        for each in list(self._events)[:-RECENT_EVENTS]:
            if self._outbox.get(each) is None:
                self._remove(each)
        while self._bytes > MAX_BYTES:
            self._drop(next(iter(self._events)))

    def unconfirmed(self) -> list[EventReport]:
        """Return the Kubernetes events that the server has not confirmed yet."""
        return [report for report in self if self._outbox.get(_slot(report))]

    def _remove(self, slot: Hashable) -> None:
        self._bytes -= self._events.pop(slot, (None, 0))[1]

    def _drop(self, slot: Hashable) -> None:
        lost = self._events[slot][0]
        gap = self._gap
        self._remove(slot)
        self._outbox.drop([slot])
        count, first = (gap.count, gap.first) if gap and self._outbox.get(_slot(gap)) else (0, lost.first)
        text = (
            "Events from this period were dropped because the node buffers at most "
            f"{MAX_BYTES >> 10} KiB of unsent events"
        )
        self.add(
            EventReport(
                "v1/nodes",
                "",
                self._node,
                self._node,
                "",
                "Warning",
                DROPPED,
                text,
                count + 1,
                first,
                lost.last,
            )
        )
