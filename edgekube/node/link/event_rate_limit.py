"""Rate limit for this node's events: repeated events are counted, bursts about one object are limited."""

from collections import OrderedDict
from collections.abc import Callable
from dataclasses import dataclass, field

from edgekube.lib.clock import format_time
from edgekube.lib.rate_limit import SourceBuckets, TokenBucket
from edgekube.node_state.reporter import NodeEvent
from edgekube.transport.wire import EventReport

WINDOW_SECONDS = 600.0
"""Seconds after which the same event is a new one."""
REPEAT_SECONDS = 10.0
"""Seconds between two reports of the same event."""
BURST = 25
REFILL = 1 / 30.0
"""Events a second about one object, after BURST of them."""
MEMORY = 512


@dataclass(slots=True)
class _Known:
    count: int
    first: float
    last: float
    told: float
    """When it was last reported, or will be."""


@dataclass(slots=True)
class EventRateLimit:
    """Counts and limits events; pure but for the clock."""

    clock: Callable[[], float]
    dropped: int = 0
    _known: OrderedDict[NodeEvent, _Known] = field(default_factory=OrderedDict)
    _buckets: SourceBuckets = field(
        default_factory=lambda: SourceBuckets(TokenBucket(REFILL, BURST), max_sources=MEMORY)
    )

    def count_event(self, event: NodeEvent) -> tuple[EventReport, float] | None:
        """Count an event; return what to report and in how many seconds, None if it is over the limit."""
        now = self.clock()
        known = self._known.get(event)
        # Before the last one: the clock was set back.
        if known is None or not 0 <= now - known.last <= WINDOW_SECONDS:
            if not self._allowed(event, now):
                self.dropped += 1
                return None
            known = self._known[event] = _Known(0, now, now, now - REPEAT_SECONDS)
        known.count = known.count + 1
        known.last = now
        if known.told <= now:
            known.told = max(now, known.told + REPEAT_SECONDS)
        self._known.move_to_end(event)
        while len(self._known) > MEMORY:
            self._known.popitem(last=False)
        return _report(event, known), known.told - now

    def _allowed(self, event: NodeEvent, now: float) -> bool:
        owner = (event.path, event.uid or str(event.key))
        return self._buckets.take(owner, now)


def _report(event: NodeEvent, known: _Known) -> EventReport:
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
