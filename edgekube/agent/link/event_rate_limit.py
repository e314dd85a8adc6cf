"""Limits the rate of this node's events.

Repeats of an event increase its count, and the number of new events about one object is limited.
"""

from collections import OrderedDict
from collections.abc import Callable
from dataclasses import dataclass, field

from edgekube.agent.state.reporter import NodeEvent
from edgekube.lib.clock import format_time
from edgekube.lib.rate_limit import SourceBuckets, TokenBucket
from edgekube.protocol.wire import EventReport

WINDOW_SECONDS = 600.0
"""An event that repeats after a longer pause than this counts as a new event."""
REPEAT_SECONDS = 10.0
"""The minimum time between two reports of the same event."""
BURST = 25
"""The number of new events about one object that are allowed in a burst."""
EVENTS_PER_SECOND = 1 / 30.0
"""The sustained rate of new events about one object."""
MAX_TRACKED = 512
"""The number of events, and of objects, that the rate limiter remembers."""


@dataclass(slots=True)
class _EventHistory:
    count: int
    first: float
    last: float
    reported_at: float
    """The time at which the event was last reported, or at which its next report is due."""


@dataclass(slots=True)
class EventRateLimit:
    """Counts repeated Kubernetes events and limits the rate of new events.

    It does no I/O except reading `clock`.
    """

    clock: Callable[[], float]
    dropped: int = 0
    _known: OrderedDict[NodeEvent, _EventHistory] = field(default_factory=OrderedDict)
    _buckets: SourceBuckets = field(
        default_factory=lambda: SourceBuckets(TokenBucket(EVENTS_PER_SECOND, BURST), max_sources=MAX_TRACKED)
    )

    def count_event(self, event: NodeEvent) -> tuple[EventReport, float] | None:
        """Count one occurrence of a Kubernetes event.

        Returns:
            The event report for the server and the delay in seconds before it may be sent. None if the event
            exceeds the rate limit.
        """
        now = self.clock()
        known = self._known.get(event)
        # A negative interval means that the clock was set back.
        if known is None or not 0 <= now - known.last <= WINDOW_SECONDS:
            if not self._allowed(event, now):
                self.dropped += 1
                return None
            known = self._known[event] = _EventHistory(0, now, now, now - REPEAT_SECONDS)
        known.count = known.count + 1
        known.last = now
        if known.reported_at <= now:
            known.reported_at = max(now, known.reported_at + REPEAT_SECONDS)
        self._known.move_to_end(event)
        while len(self._known) > MAX_TRACKED:
            self._known.popitem(last=False)
        return _report(event, known), known.reported_at - now

    def _allowed(self, event: NodeEvent, now: float) -> bool:
        owner = (event.path, event.uid or str(event.key))
        return self._buckets.take(owner, now)


def _report(event: NodeEvent, known: _EventHistory) -> EventReport:
    return EventReport(
        event.path,
        event.key.namespace,
        event.key.name,
        event.uid,
        event.field_path,
        event.type,
        event.reason,
        event.message,
        known.count,
        format_time(known.first),
        format_time(known.last),
        int(known.first * 1e6),
    )
