"""Metrics of admission: durations and rejections under kube-apiserver's names (apiserver_admission_*)."""

from collections import Counter
from collections.abc import Iterator, Sequence
from typing import Literal

from edgekube.lib.metrics import Histogram, MetricFamily, Sample

CONTROLLER_BUCKETS = (0.005, 0.025, 0.1, 0.5, 1.0, 2.5)
WEBHOOK_BUCKETS = (0.005, 0.025, 0.1, 0.5, 1.0, 2.5, 10.0, 25.0)
"""Upper bounds, seconds."""
PLUGIN_NAMES = {
    "ClaimResize": "PersistentVolumeClaimResize",
    "StorageProtection": "StorageObjectInUseProtection",
    "MutatingAdmissionPolicies": "MutatingAdmissionPolicy",
    "MutatingWebhooks": "MutatingAdmissionWebhook",
    "ValidatingAdmissionPolicies": "ValidatingAdmissionPolicy",
    "ValidatingWebhooks": "ValidatingAdmissionWebhook",
}
"""What Kubernetes calls plug-ins that have other names here."""
PHASES = {"readmit": "admit"}

Labels = tuple[tuple[str, str], ...]
PREFIX = "apiserver_admission"
HELP = {
    "controller_admission_duration_seconds": "Latency of admission plug-ins.",
    "step_admission_duration_seconds": "Latency of admission phases.",
    "webhook_admission_duration_seconds": "Latency of admission webhooks.",
    "webhook_request_total": "Requests to admission webhooks by response code.",
    "webhook_rejection_count": "Writes rejected by admission webhooks.",
    "webhook_fail_open_count": "Failed webhook calls that were ignored (failurePolicy Ignore).",
}


def _flag(*, rejected: bool) -> str:
    return "true" if rejected else "false"


class AdmissionMetrics:
    """Histograms and counters of plug-ins, of whole phases and of webhooks."""

    def __init__(self) -> None:
        self._histograms: dict[str, dict[Labels, Histogram]] = {}
        self._counters: dict[str, Counter[Labels]] = {}

    def controller(self, plugin: object, operation: str, phase: str, *, rejected: bool) -> Histogram:
        """Return the histogram of one plug-in's durations."""
        own = type(plugin).__name__
        labels = (
            ("name", PLUGIN_NAMES.get(own, own)),
            ("operation", operation.upper()),
            ("rejected", _flag(rejected=rejected)),
            ("type", PHASES.get(phase, phase)),
        )
        return self._histogram("controller_admission_duration_seconds", labels, CONTROLLER_BUCKETS)

    def step(self, operation: str, phase: str, *, rejected: bool) -> Histogram:
        """Return the histogram of a whole phase's durations."""
        labels = (
            ("operation", operation.upper()),
            ("rejected", _flag(rejected=rejected)),
            ("type", PHASES.get(phase, phase)),
        )
        return self._histogram("step_admission_duration_seconds", labels, CONTROLLER_BUCKETS)

    def webhook(
        self, name: str, operation: str, phase: str, seconds: float, *, code: int, rejected: bool
    ) -> None:
        """Count a webhook call that was answered with `code`."""
        labels = (
            ("name", name),
            ("operation", operation),
            ("rejected", _flag(rejected=rejected)),
            ("type", phase),
        )
        self._histogram("webhook_admission_duration_seconds", labels, WEBHOOK_BUCKETS).observe(seconds)
        self._count("webhook_request_total", (("code", str(code)), *labels))

    def refused(self, name: str, operation: str, phase: str, *, error: str, code: int) -> None:
        """Count a write that a webhook's answer, or an `error` of calling it, rejected."""
        labels = (
            ("error_type", error),
            ("name", name),
            ("operation", operation),
            ("rejection_code", str(code)),
            ("type", phase),
        )
        self._count("webhook_rejection_count", labels)

    def failed_open(self, name: str, phase: str) -> None:
        """Count a failed webhook call that was ignored (failurePolicy Ignore)."""
        self._count("webhook_fail_open_count", (("name", name), ("type", phase)))

    def collect(self) -> Iterator[MetricFamily]:
        """Yield everything that was counted; plug-ins that never ran are left out."""
        for name, histograms in sorted(self._histograms.items()):
            used = [(labels, one) for labels, one in sorted(histograms.items()) if any(one.counts)]
            yield _family(name, "histogram", [(labels, one.copy()) for labels, one in used])
        for name, counter in sorted(self._counters.items()):
            yield _family(name, "counter", sorted(counter.items()))

    def _histogram(self, name: str, labels: Labels, bounds: tuple[float, ...]) -> Histogram:
        found = self._histograms.setdefault(name, {})
        return found.get(labels) or found.setdefault(labels, Histogram(bounds))

    def _count(self, name: str, labels: Labels) -> None:
        self._counters.setdefault(name, Counter())[labels] += 1


def _family(
    name: str, kind: Literal["counter", "histogram"], samples: Sequence[tuple[Labels, float | Histogram]]
) -> MetricFamily:
    names = tuple(label for label, _ in samples[0][0]) if samples else ()
    found = [Sample([value for _, value in labels], value) for labels, value in samples]
    return MetricFamily(f"{PREFIX}_{name}", kind, HELP[name], names, found)
