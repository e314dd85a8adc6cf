"""Metrics of the scheduler, under kube-scheduler's names."""

from collections.abc import Iterator

from edgekube.lib.metrics import MetricFamily, Sample
from edgekube.scheduler.queue import SchedulingQueue


def collect_metrics(queue: SchedulingQueue) -> Iterator[MetricFamily]:
    """Yield the numbers of pending pods and of attempts to schedule them."""
    yield MetricFamily(
        "scheduler_pending_pods",
        "gauge",
        "Pods that wait, by queue.",
        ("queue",),
        [Sample((name,), depth) for name, depth in queue.depths().items()],
    )
    yield MetricFamily(
        "scheduler_schedule_attempts_total",
        "counter",
        "Attempts to schedule pods, by result.",
        ("profile", "result"),
        [Sample(labels, number) for labels, number in sorted(queue.attempts.items())],
    )
