"""Export the scheduler's metrics under the same names as kube-scheduler."""

from collections.abc import Iterator

from edgekube.lib.metrics import MetricFamily, Sample
from edgekube.server.scheduler.queue import SchedulingQueue


def collect_metrics(queue: SchedulingQueue) -> Iterator[MetricFamily]:
    """Yield the metrics for pending pods and scheduling attempts."""
    yield MetricFamily(
        "scheduler_pending_pods",
        "gauge",
        "Number of pending pods, by queue.",
        ("queue",),
        [Sample((name,), depth) for name, depth in queue.depths().items()],
    )
    yield MetricFamily(
        "scheduler_schedule_attempts_total",
        "counter",
        "Number of attempts to schedule pods, by result.",
        ("profile", "result"),
        [Sample(labels, number) for labels, number in sorted(queue.attempts.items())],
    )
