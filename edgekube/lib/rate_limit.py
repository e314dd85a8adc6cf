"""Token buckets. Times are seconds of a monotonic clock."""

from collections.abc import Hashable
from dataclasses import dataclass

MAX_SOURCES = 4096


@dataclass(slots=True)
class TokenBucket:
    """Allows `burst` events at once, and `rate` a second in the long run."""

    rate: float
    burst: int
    _full_at: float = -float("inf")

    def take(self, now: float) -> bool:
        """Count an event if it is allowed, and tell whether it is."""
        full_at = max(self._full_at, now)
        if (full_at - now) * self.rate > self.burst - 1 + 1e-6:
            return False
        self._full_at = full_at + 1 / self.rate
        return True

    def charge(self, events: float) -> None:
        """Count the event just taken as so many more; what exceeds the burst is waited off."""
        self._full_at += events / self.rate


@dataclass(slots=True)
class FloodGate(TokenBucket):
    """A bucket in which refused events count, too: of a flood nothing passes until it has ebbed for a second."""

    def take(self, now: float) -> bool:
        """Count an event, and tell whether it is allowed."""
        if TokenBucket.take(self, now):
            return True
        self._full_at = min(self._full_at + 1 / self.rate, now + (self.burst - 1) / self.rate + 1)
        return False


class SourceBuckets:
    """
    A separate token bucket for each source of events.

    The times may also come from the wall clock. If it is set back, the buckets continue to fill.

    Args:
        each: The rate and the burst of every bucket.
        max_sources: Beyond this number, the bucket that was used least recently is discarded.
    """

    def __init__(self, each: TokenBucket, *, max_sources: int = MAX_SOURCES) -> None:
        self._each = each
        self._max_sources = max_sources
        self._buckets: dict[Hashable, TokenBucket] = {}
        self._previous_time = -float("inf")
        self._seconds_set_back = 0.0

    def take(self, source: Hashable, now: float) -> bool:
        """Return whether an event of `source` is allowed, and count it if it is."""
        self._seconds_set_back += max(0.0, self._previous_time - now)
        self._previous_time = now
        bucket = self._buckets.pop(source, None) or TokenBucket(self._each.rate, self._each.burst)
        self._buckets[source] = bucket
        if len(self._buckets) > self._max_sources:
            del self._buckets[next(iter(self._buckets))]
        return bucket.take(now + self._seconds_set_back)


class SourceRateLimit:
    """A bucket for each source in front of one for all, so that no single source uses up the whole."""

    def __init__(self, *, each: TokenBucket, total: TokenBucket) -> None:
        self._sources = SourceBuckets(each)
        self._total = total

    def take(self, source: str, now: float) -> bool:
        """Count an event of `source` if it is allowed, and tell whether it is."""
        return self._sources.take(source, now) and self._total.take(now)
