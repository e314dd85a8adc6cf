"""Tests the Prometheus metrics of work queues."""

from prometheus_client.parser import text_string_to_metric_families

from edgekube.client.control import queue_metrics
from edgekube.client.control.queue import WorkQueue
from edgekube.client.control.queue_metrics import QueueMetrics
from edgekube.lib.metrics import exposition


def values(queues, now):
    """Return the samples as Prometheus reads them, by name and upper bound."""
    text = exposition(queue_metrics.collect_metrics(queues, now)).decode()
    return {
        (sample.name, sample.labels.get("le", "")): sample.value
        for family in text_string_to_metric_families(text)
        for sample in family.samples
    }


async def test_work_queue_metrics_count_adds_retries_and_depth():
    queue = WorkQueue()
    queue.add("a")
    queue.add("a")
    queue.add("b")
    queue.add_after("c", 60)
    key = await queue.get()
    queue.add("a")
    lines = values([("q", len(queue), queue.metrics)], 0.0)
    assert lines["workqueue_adds_total", ""] == 3
    assert lines["workqueue_retries_total", ""] == 1
    assert lines["workqueue_depth", ""] == 1
    assert lines["workqueue_queue_duration_seconds_count", ""] == 1
    assert lines["workqueue_work_duration_seconds_count", ""] == 0
    queue.done(key)
    assert (queue.metrics.work_duration.counts.count(1), queue.metrics.taken) == (1, {})
    assert queue.metrics.queued.keys() == {"a", "b"}
    queue._cancel_timer("c")


def test_work_queue_metrics_report_durations_and_unfinished_work():
    one = QueueMetrics()
    one.added("a", 1.0)
    one.began("a", 1.5)
    one.ended("a", 3.5)
    one.added("b", 4.0)
    one.began("b", 4.0)
    one.added("c", 4.0)
    one.began("c", 5.0)
    lines = values([("q", 0, one)], 10.0)
    assert lines["workqueue_unfinished_work_seconds", ""] == 11
    assert lines["workqueue_longest_running_processor_seconds", ""] == 6
    assert lines["workqueue_work_duration_seconds_sum", ""] == 2
    assert lines["workqueue_work_duration_seconds_bucket", "1"] == 0
    assert lines["workqueue_work_duration_seconds_bucket", "10"] == 1
    assert lines["workqueue_queue_duration_seconds_bucket", "+Inf"] == 3
