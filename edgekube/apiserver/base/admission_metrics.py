"""Records the latency and rejections of admission, under kube-apiserver's `apiserver_admission_*` names."""

from collections import Counter
from collections.abc import Iterator, Sequence
from typing import Literal

from edgekube.lib.metrics import Histogram, MetricFamily, Sample

CONTROLLER_BUCKETS = (0.005, 0.025, 0.1, 0.5, 1.0, 2.5)
"""The upper bounds of the plugin latency buckets, in seconds."""
WEBHOOK_BUCKETS = (0.005, 0.025, 0.1, 0.5, 1.0, 2.5, 10.0, 25.0)
"""The upper bounds of the webhook latency buckets, in seconds."""
PLUGIN_NAMES = {
    "ClaimResize": "PersistentVolumeClaimResize",
    "StorageProtection": "StorageObjectInUseProtection",
    "MutatingAdmissionPolicies": "MutatingAdmissionPolicy",
    "MutatingWebhooks": "MutatingAdmissionWebhook",
    "ValidatingAdmissionPolicies": "ValidatingAdmissionPolicy",
    "ValidatingWebhooks": "ValidatingAdmissionWebhook",
}
"""The Kubernetes names of the plugins whose classes have a different name."""
PHASES = {"readmit": "admit"}

Labels = tuple[tuple[str, str], ...]
PREFIX = "apiserver_admission"
HELP = {
    "controller_admission_duration_seconds": "Latency of admission plugins, in seconds.",
    "step_admission_duration_seconds": "Latency of admission phases, in seconds.",
    "webhook_admission_duration_seconds": "Latency of admission webhooks, in seconds.",
    "webhook_request_total": "Requests to admission webhooks by response code.",
    "webhook_rejection_count": "Writes rejected by admission webhooks.",
    "webhook_fail_open_count": "Failed webhook calls that were ignored (failurePolicy Ignore).",
}


def _flag(*, rejected: bool) -> str:
    return "true" if rejected else "false"


class AdmissionMetrics:
    """The histograms and counters for admission plugins, admission phases and webhooks."""

    def __init__(self) -> None:
        self._histograms: dict[str, dict[Labels, Histogram]] = {}
        self._counters: dict[str, Counter[Labels]] = {}

    def controller(self, plugin: object, operation: str, phase: str, *, rejected: bool) -> Histogram:
        """Return the latency histogram of one admission plugin.

        Kubernetes calls admission plugins "admission controllers", which explains the name of this method.

        Args:
            operation: The API verb, such as "create".
            phase: "admit", "readmit" or "validate".
        """
        class_name = type(plugin).__name__
        labels = (
            ("name", PLUGIN_NAMES.get(class_name, class_name)),
            ("operation", operation.upper()),
            ("rejected", _flag(rejected=rejected)),
            ("type", PHASES.get(phase, phase)),
        )
        return self._histogram("controller_admission_duration_seconds", labels, CONTROLLER_BUCKETS)

    def step(self, operation: str, phase: str, *, rejected: bool) -> Histogram:
        """Return the histogram for the total latency of all plugins in one admission phase.

        Args:
            operation: The API verb, such as "create".
            phase: "admit", "readmit" or "validate".
        """
        labels = (
            ("operation", operation.upper()),
            ("rejected", _flag(rejected=rejected)),
            ("type", PHASES.get(phase, phase)),
        )
        return self._histogram("step_admission_duration_seconds", labels, CONTROLLER_BUCKETS)

    def webhook(
        self, name: str, operation: str, phase: str, seconds: float, *, code: int, rejected: bool
    ) -> None:
        """Record a webhook call that returned a response.

        Args:
            name: The name of the webhook.
            operation: The admission operation, such as "CREATE".
            phase: "admit" for a mutating webhook, or "validating". It becomes the metric's `type` label.
            seconds: The duration of the call.
            code: The status code of the response.
        """
        labels = (
            ("name", name),
            ("operation", operation),
            ("rejected", _flag(rejected=rejected)),
            ("type", phase),
        )
        self._histogram("webhook_admission_duration_seconds", labels, WEBHOOK_BUCKETS).observe(seconds)
        self._count("webhook_request_total", (("code", str(code)), *labels))

    def refused(self, name: str, operation: str, phase: str, *, error: str, code: int) -> None:
        """Count a write that was rejected because a webhook denied it or could not be called.

        Args:
            name: The name of the webhook.
            operation: The admission operation, such as "CREATE".
            phase: "admit" for a mutating webhook, or "validating". It becomes the metric's `type` label.
            error: "no_error" for a denial, or "calling_webhook_error" for a failed call. It becomes the
                `error_type` label.
            code: The status code of the rejection.
        """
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
        """Yield all admission metrics. Plugins that never ran are omitted."""
        for name, histograms in sorted(self._histograms.items()):
            used = [
                (labels, histogram)
                for labels, histogram in sorted(histograms.items())
                if any(histogram.counts)
            ]
            yield _family(name, "histogram", [(labels, histogram.copy()) for labels, histogram in used])
        for name, counter in sorted(self._counters.items()):
            yield _family(name, "counter", sorted(counter.items()))

    def _histogram(self, name: str, labels: Labels, bounds: tuple[float, ...]) -> Histogram:
        by_labels = self._histograms.setdefault(name, {})
        return by_labels.get(labels) or by_labels.setdefault(labels, Histogram(bounds))

    def _count(self, name: str, labels: Labels) -> None:
        self._counters.setdefault(name, Counter())[labels] += 1


def _family(
    name: str, kind: Literal["counter", "histogram"], samples: Sequence[tuple[Labels, float | Histogram]]
) -> MetricFamily:
    names = tuple(label for label, _ in samples[0][0]) if samples else ()
    series = [Sample([value for _, value in labels], value) for labels, value in samples]
    return MetricFamily(f"{PREFIX}_{name}", kind, HELP[name], names, series)
