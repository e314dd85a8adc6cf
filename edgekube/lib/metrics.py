"""
Prometheus metrics: counters cheap enough for every request, and their text by prometheus-client.

Programs count in plain numbers and `Histogram`s. When /metrics is read, they describe them as `MetricFamily`s,
copies that a thread turns into text; only then is prometheus-client imported (4 MB).
"""

from bisect import bisect_left
from collections.abc import Callable, Iterable, Sequence
from itertools import accumulate
from typing import TYPE_CHECKING, Any, Literal, NamedTuple

if TYPE_CHECKING:
    from prometheus_client import Metric

CONTENT_TYPE = "text/plain; version=0.0.4; charset=utf-8"
"""Of Prometheus' text exposition format."""


class Histogram:
    """Counts values by upper bounds; one observation costs a fraction of a microsecond."""

    __slots__ = ("bounds", "counts", "total")

    def __init__(self, bounds: Sequence[float]) -> None:
        self.bounds = bounds
        self.counts = [0] * (len(bounds) + 1)
        """Values by bucket, not cumulative; the last one is over all bounds."""
        self.total = 0.0

    def observe(self, value: float) -> None:
        """Count a value."""
        self.counts[bisect_left(self.bounds, value)] += 1
        self.total += value

    def copy(self) -> "Histogram":
        """Return the histogram as it is now."""
        copy = Histogram(self.bounds)
        copy.counts = self.counts.copy()
        copy.total = self.total
        return copy


class Sample(NamedTuple):
    """The value of a metric for one set of labels."""

    labels: Sequence[str]
    """Values of the family's labels."""
    value: float | Histogram
    time: float | None = None
    """Unix time at which it was measured; None: now."""


class MetricFamily(NamedTuple):
    """All samples of one metric."""

    name: str
    type: Literal["counter", "gauge", "histogram"]
    help: str
    labels: Sequence[str]
    """Names of the labels."""
    samples: Sequence[Sample]


Collector = Callable[[], Iterable[MetricFamily]]
"""Returns what a component counts, as it is now."""


def exposition(families: Iterable[MetricFamily], *, process: bool = False) -> bytes:
    """Return families as text, with those of every `process` (CPU, memory, open files); takes milliseconds."""
    from prometheus_client import CollectorRegistry, ProcessCollector, generate_latest  # noqa: PLC0415
    from prometheus_client.registry import Collector as Source  # noqa: PLC0415

    class Collected(Source):
        def collect(self) -> Iterable["Metric"]:
            return map(_metric, families)

    registry = CollectorRegistry()
    registry.register(Collected())
    if process:
        ProcessCollector(registry=registry)
    return generate_latest(registry)


def _metric(family: MetricFamily) -> "Metric":
    from prometheus_client.core import HistogramMetricFamily, Metric  # noqa: PLC0415

    name = family.name
    labels = family.labels
    if family.type == "histogram":
        histograms = HistogramMetricFamily(name, family.help, labels=labels)
        for values, value, _ in family.samples:
            histograms.add_metric(values, _buckets(value), value.total)  # type: ignore[union-attr]
        return histograms
    kind: Any = family.type
    if kind == "counter" and not name.endswith("_total"):
        # The library adds the suffix, which a few of Kubernetes' counters do not have.
        kind = "unknown"
    metric = Metric(name.removesuffix("_total") if kind == "counter" else name, family.help, kind)
    for values, value, time in family.samples:
        metric.add_sample(name, dict(zip(labels, values, strict=True)), value, timestamp=time)  # type: ignore[arg-type]
    return metric


def _buckets(histogram: Any) -> Sequence[tuple[str, float]]:
    bounds = (*(f"{bound:g}" for bound in histogram.bounds), "+Inf")
    return list(zip(bounds, accumulate(histogram.counts), strict=True))
