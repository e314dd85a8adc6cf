"""Token buckets. Times are seconds of a monotonic clock."""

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
    """A bucket like `each` for every source, up to MAX_SOURCES."""

    def __init__(self, each: TokenBucket) -> None:
        self._each = each
        self._buckets: dict[str, TokenBucket] = {}

    def take(self, source: str, now: float) -> bool:
        """Count an event of `source` if it is allowed, and tell whether it is."""
        bucket = self._buckets.pop(source, None) or TokenBucket(self._each.rate, self._each.burst)
        self._buckets[source] = bucket
        if len(self._buckets) > MAX_SOURCES:
            del self._buckets[next(iter(self._buckets))]
        return bucket.take(now)


class SourceRateLimit:
    """A bucket for each source in front of one for all, so that no single source uses up the whole."""

    def __init__(self, *, each: TokenBucket, total: TokenBucket) -> None:
        self._sources, self._total = SourceBuckets(each), total

    def take(self, source: str, now: float) -> bool:
        """Count an event of `source` if it is allowed, and tell whether it is."""
        return self._sources.take(source, now) and self._total.take(now)
