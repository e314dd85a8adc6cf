"""Collect the Kubernetes `workqueue_*` metrics."""

from collections.abc import Callable, Hashable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Any, Literal

from edgekube.lib.metrics import Histogram, MetricFamily, Sample

BUCKETS = tuple(10.0**power for power in range(-8, 2))
"""The upper bounds of the histogram buckets, in seconds."""


def _durations() -> Histogram:
    return Histogram(BUCKETS)


@dataclass(slots=True)
class QueueMetrics:
    """The Prometheus counters and histograms of one work queue.

    Times are seconds on any monotonic clock.
    """

    adds: int = 0
    retries: int = 0
    """The number of keys that were added with a delay."""
    queue_duration: Histogram = field(default_factory=_durations)
    """The time from adding a key until a worker takes it."""
    work_duration: Histogram = field(default_factory=_durations)
    """The time from taking a key until `done` is called."""
    queued: dict[Any, float] = field(default_factory=dict)
    taken: dict[Any, float] = field(default_factory=dict)

    def added(self, key: Hashable, now: float) -> None:
        """Record that a key was added to the work queue."""
        self.adds += 1
        self.queued[key] = now

    def began(self, key: Hashable, now: float) -> None:
        """Record that a worker took a key from the work queue, and how long the key had waited."""
        self.queue_duration.observe(now - self.queued.pop(key, now))
        self.taken[key] = now

    def ended(self, key: Hashable, now: float) -> None:
        """Record that a worker finished a work queue key, and how long the processing took."""
        self.work_duration.observe(now - self.taken.pop(key, now))


VALUES: Sequence[
    tuple[str, Literal["counter", "gauge"], str, Callable[[int, QueueMetrics, float], float]]
] = (
    (
        "adds_total",
        "counter",
        "Total number of keys added to the work queue.",
        lambda _depth, queue, _now: queue.adds,
    ),
    (
        "retries_total",
        "counter",
        "Total number of keys added to the work queue with a delay.",
        lambda _depth, queue, _now: queue.retries,
    ),
    ("depth", "gauge", "Current number of keys in the work queue.", lambda depth, _queue, _now: depth),
    (
        "unfinished_work_seconds",
        "gauge",
        "Total seconds spent so far on work queue items that are still being processed.",
        lambda _depth, queue, now: sum(now - one for one in queue.taken.values()),
    ),
    (
        "longest_running_processor_seconds",
        "gauge",
        "Seconds spent so far on the longest-running work queue item.",
        lambda _depth, queue, now: max((now - one for one in queue.taken.values()), default=0),
    ),
)


def collect_metrics(queues: Iterable[tuple[str, int, QueueMetrics]], now: float) -> Iterator[MetricFamily]:
    """Yield the Prometheus metric families of the work queues.

    Each item of `queues` holds a queue's name, depth and metrics.
    """
    all_queues = list(queues)
    for metric, kind, text, value in VALUES:
        samples = [Sample((name,), value(depth, queue, now)) for name, depth, queue in all_queues]
        yield MetricFamily(f"workqueue_{metric}", kind, text, ("name",), samples)
    yield MetricFamily(
        "workqueue_queue_duration_seconds",
        "histogram",
        "Seconds that a key stays in the work queue before it is processed.",
        ("name",),
        [Sample((name,), queue.queue_duration.copy()) for name, _, queue in all_queues],
    )
    yield MetricFamily(
        "workqueue_work_duration_seconds",
        "histogram",
        "Seconds that it takes to process a work queue item.",
        ("name",),
        [Sample((name,), queue.work_duration.copy()) for name, _, queue in all_queues],
    )
