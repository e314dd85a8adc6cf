"""Exponential backoff per key, like client-go's ItemExponentialFailureRateLimiter."""

from collections.abc import Hashable
from typing import Generic, TypeVar

K = TypeVar("K", bound=Hashable)

MAX_RESTART_SECONDS = 3.0
"""The longest delay before a cluster component is restarted.

It is short so that repeated crashes cannot keep the component down for long.
"""


class Backoff(Generic[K]):
    """Computes a retry delay for each key, in seconds.

    The delay starts at `first` and doubles with each failure, up to `limit`.
    """

    def __init__(self, *, first: float = 0.005, limit: float = 300.0) -> None:
        self._first = first
        self._limit = limit
        self._failures: dict[K, int] = {}

    def next(self, key: K) -> float:
        """Record a failure of `key` and return the delay in seconds before the next attempt."""
        failures = self._failures.get(key, 0)
        self._failures[key] = failures + 1
        return float(min(self._first * 2 ** min(failures, 60), self._limit))

    def failures(self, key: K) -> int:
        """Return the number of failures of `key` since the last call to `forget`."""
        return self._failures.get(key, 0)

    def forget(self, key: K) -> None:
        """Reset the failure count of `key`."""
        self._failures.pop(key, None)
