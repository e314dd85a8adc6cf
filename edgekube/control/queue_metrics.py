"""Metrics of a work queue (Kubernetes' `workqueue_*`), at a fraction of a microsecond a key."""

from collections.abc import Callable, Hashable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Any, Literal

from edgekube.lib.metrics import Histogram, MetricFamily, Sample

BUCKETS = tuple(10.0**power for power in range(-8, 2))
"""Upper bounds, seconds."""


def _durations() -> Histogram:
    return Histogram(BUCKETS)


@dataclass(slots=True)
class QueueMetrics:
    """Counters and histograms of one queue; times are seconds of any steady clock."""

    adds: int = 0
    retries: int = 0
    """Keys asked for after a delay."""
    queue_duration: Histogram = field(default_factory=_durations)
    """From adding a key to taking it."""
    work_duration: Histogram = field(default_factory=_durations)
    """From taking a key to `done`."""
    queued: dict[Any, float] = field(default_factory=dict)
    taken: dict[Any, float] = field(default_factory=dict)

    def added(self, key: Hashable, now: float) -> None:
        """Count a key that was added."""
        self.adds += 1
        self.queued[key] = now

    def began(self, key: Hashable, now: float) -> None:
        """Observe how long a key waited: it was taken from the queue."""
        self.queue_duration.observe(now - self.queued.pop(key, now))
        self.taken[key] = now

    def ended(self, key: Hashable, now: float) -> None:
        """Observe how long a key was worked on: it is done."""
        self.work_duration.observe(now - self.taken.pop(key, now))


VALUES: Sequence[
    tuple[str, Literal["counter", "gauge"], str, Callable[[int, QueueMetrics, float], float]]
] = (
    ("adds_total", "counter", "Keys added.", lambda _depth, queue, _now: queue.adds),
    (
        "retries_total",
        "counter",
        "Keys added again after a delay.",
        lambda _depth, queue, _now: queue.retries,
    ),
    ("depth", "gauge", "Keys that wait.", lambda depth, _queue, _now: depth),
    (
        "unfinished_work_seconds",
        "gauge",
        "Seconds of work on keys that are not done.",
        lambda _depth, queue, now: sum(now - one for one in queue.taken.values()),
    ),
    (
        "longest_running_processor_seconds",
        "gauge",
        "Seconds of work on the oldest key that is not done.",
        lambda _depth, queue, now: max((now - one for one in queue.taken.values()), default=0),
    ),
)


def collect_metrics(queues: Iterable[tuple[str, int, QueueMetrics]], now: float) -> Iterator[MetricFamily]:
    """Yield the metrics of queues (name, depth, metrics)."""
    every = list(queues)
    for metric, kind, text, value in VALUES:
        samples = [Sample((name,), value(depth, queue, now)) for name, depth, queue in every]
        yield MetricFamily(f"workqueue_{metric}", kind, text, ("name",), samples)
    yield MetricFamily(
        "workqueue_queue_duration_seconds",
        "histogram",
        "How long keys wait.",
        ("name",),
        [Sample((name,), queue.queue_duration.copy()) for name, _, queue in every],
    )
    yield MetricFamily(
        "workqueue_work_duration_seconds",
        "histogram",
        "How long keys are worked on.",
        ("name",),
        [Sample((name,), queue.work_duration.copy()) for name, _, queue in every],
    )
