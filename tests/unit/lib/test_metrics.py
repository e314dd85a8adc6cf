"""Tests the Prometheus exposition format by parsing it with prometheus-client."""

import pytest
from prometheus_client.parser import text_string_to_metric_families

from edgekube.lib.metrics import Histogram, MetricFamily, Sample, exposition


def read(*families, **kwargs):
    text = exposition(families, **kwargs).decode()
    return {
        one.name: (one.type, [(s.name, s.labels, s.value) for s in one.samples])
        for one in text_string_to_metric_families(text)
    }


def test_histogram_buckets_are_cumulative():
    histogram = Histogram((0.5, 1.0))
    for value in (0.5, 0.7, 3.0, 4.0):
        histogram.observe(value)
    kind, samples = read(MetricFamily("x_seconds", "histogram", "X.", ("a",), [Sample(("b",), histogram)]))[
        "x_seconds"
    ]
    assert kind == "histogram"
    assert samples == [
        ("x_seconds_bucket", {"a": "b", "le": "0.5"}, 1),
        ("x_seconds_bucket", {"a": "b", "le": "1"}, 2),
        ("x_seconds_bucket", {"a": "b", "le": "+Inf"}, 4),
        ("x_seconds_count", {"a": "b"}, 4),
        ("x_seconds_sum", {"a": "b"}, pytest.approx(8.2)),
    ]


@pytest.mark.parametrize("name", ["x_total", "x_attempts"])
def test_counter_names_and_escaped_labels_round_trip_through_the_prometheus_text_format(name):
    label = 'a "quoted"\\\n'
    ((_, samples),) = read(MetricFamily(name, "counter", "X.", ("a",), [Sample((label,), 3)])).values()
    assert samples == [(name, {"a": label}, 3)]


def test_histogram_copy_is_unaffected_by_later_observations():
    histogram = Histogram((1.0,))
    copy = histogram.copy()
    histogram.observe(0.5)
    assert (copy.counts, copy.total) == ([0, 0], 0.0)


def test_prometheus_output_includes_process_metrics_when_they_are_enabled():
    assert {"process_cpu_seconds", "process_resident_memory_bytes", "process_open_fds"} <= read(
        process=True
    ).keys()
