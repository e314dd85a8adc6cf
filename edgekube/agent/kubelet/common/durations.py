"""Records how long the kubelet's operations take, for the histograms of its `/metrics` endpoint."""

import time
from collections.abc import Iterable, Iterator
from contextlib import contextmanager

from edgekube.lib.metrics import Histogram

BUCKETS = (0.005, 0.025, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 30.0, 60.0, 120.0, 300.0)
"""The upper bounds of the buckets, in seconds."""


@contextmanager
def timed(histogram: Histogram) -> Iterator[None]:
    """Add the duration of the `with` block to a histogram, even if the block fails."""
    started_at = time.monotonic()
    try:
        yield
    finally:
        histogram.observe(time.monotonic() - started_at)


class Operations:
    """The durations and the number of failures of several operations, by operation name.

    All counts exist from the start, because Prometheus cannot compute a rate from a series' first sample.
    """

    def __init__(self, names: Iterable[str]) -> None:
        self.durations = {name: Histogram(BUCKETS) for name in names}
        self.errors = dict.fromkeys(self.durations, 0)
