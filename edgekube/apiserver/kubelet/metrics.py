"""Converts a node's statistics summary into cAdvisor and kubelet resource metrics (KEP-2371).

Each sample carries the time at which the node measured it, because the node may have sent several status
reports since that measurement.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Literal

from edgekube.lib.clock import parse_time
from edgekube.lib.json_types import JsonMapping
from edgekube.lib.metrics import MetricFamily, Sample

Read = Callable[[JsonMapping], float]
Labels = Mapping[str, str]


@dataclass(frozen=True, slots=True)
class SummaryMetric:
    """Defines a metric and where to find its value in a statistics summary."""

    name: str
    kind: Literal["counter", "gauge"]
    help: str
    part: str
    """The section of the statistics that holds the value and its timestamp, such as `cpu`."""
    value: Read

    def family(self, sources: Sequence[tuple[Labels, JsonMapping]]) -> MetricFamily:
        """Return this metric with one sample for each node, pod or container that reports a value.

        Args:
            sources: The metric labels and the statistics of each node, pod or container.
        """
        samples = [
            Sample([*labels.values()], self.value(part), parse_time(part["time"]))
            for labels, stats in sources
            if (part := stats.get(self.part)) is not None
        ]
        names = tuple(sources[0][0]) if sources else ()
        return MetricFamily(self.name, self.kind, self.help, names, samples)


def _field(name: str, unit: float = 1) -> Read:
    return lambda part: part[name] / unit


CPU = _field("usageCoreNanoSeconds", 1e9)
MEMORY = _field("workingSetBytes")
CONTAINERS = (
    SummaryMetric(
        "container_cpu_usage_seconds_total", "counter", "CPU time used by a container.", "cpu", CPU
    ),
    SummaryMetric(
        "container_memory_working_set_bytes", "gauge", "Working set of a container.", "memory", MEMORY
    ),
    SummaryMetric(
        "container_memory_usage_bytes",
        "gauge",
        "Memory used by a container, caches included.",
        "memory",
        _field("usageBytes"),
    ),
)
PODS = (
    SummaryMetric(
        "container_network_receive_bytes_total",
        "counter",
        "Bytes received by a pod.",
        "network",
        _field("rxBytes"),
    ),
    SummaryMetric(
        "container_network_transmit_bytes_total",
        "counter",
        "Bytes sent by a pod.",
        "network",
        _field("txBytes"),
    ),
)
NODE = (
    SummaryMetric("node_cpu_usage_seconds_total", "counter", "CPU time used by the node.", "cpu", CPU),
    SummaryMetric("node_memory_working_set_bytes", "gauge", "Working set of the node.", "memory", MEMORY),
)
POD_TOTALS = (
    SummaryMetric("pod_cpu_usage_seconds_total", "counter", "CPU time used by a pod.", "cpu", CPU),
    SummaryMetric("pod_memory_working_set_bytes", "gauge", "Working set of a pod.", "memory", MEMORY),
)


def container_statuses(pods: Sequence[JsonMapping]) -> dict[tuple[str, str, str], JsonMapping]:
    """Return the container statuses of pods, keyed by namespace, pod name and container name."""
    return {
        (pod["metadata"]["namespace"], pod["metadata"]["name"], status["name"]): status
        for pod in pods
        for kind in ("initContainerStatuses", "containerStatuses", "ephemeralContainerStatuses")
        for status in (pod.get("status") or {}).get(kind) or ()
    }


def cadvisor(
    summary: JsonMapping, images: Mapping[tuple[str, str, str], JsonMapping]
) -> Sequence[MetricFamily]:
    """Return the metrics for the kubelet endpoint /metrics/cadvisor.

    Args:
        summary: The node's statistics, in the format of the kubelet summary API.
        images: The container statuses by namespace, pod name and container name. They provide the image and
            ID labels.
    """
    containers: list[tuple[Labels, JsonMapping]] = []
    pods: list[tuple[Labels, JsonMapping]] = []
    for pod in summary.get("pods", ()):
        pod_labels = {"namespace": pod["podRef"]["namespace"], "pod": pod["podRef"]["name"]}
        pods.append(
            ({"container": "", "id": f"/pod{pod['podRef']['uid']}", "interface": "eth0", **pod_labels}, pod)
        )
        for container in pod["containers"]:
            status = images.get((pod_labels["namespace"], pod_labels["pod"], container["name"]), {})
            identity = status.get("containerID", "").rpartition("/")[2]
            labels = {
                "container": container["name"],
                "id": f"/pod{pod['podRef']['uid']}/{identity}",
                "image": status.get("image", ""),
                "name": identity,
                **pod_labels,
            }
            containers.append((labels, container))
    return [*_families(CONTAINERS, containers), *_families(PODS, pods)]


def resources(summary: JsonMapping) -> Sequence[MetricFamily]:
    """Return the metrics for /metrics/resource."""
    containers: list[tuple[Labels, JsonMapping]] = []
    pods: list[tuple[Labels, JsonMapping]] = []
    for pod in summary.get("pods", ()):
        pod_labels = {"namespace": pod["podRef"]["namespace"], "pod": pod["podRef"]["name"]}
        pods.append((pod_labels, pod))
        containers += [
            ({"container": container["name"], **pod_labels}, container) for container in pod["containers"]
        ]
    return [
        *_families(NODE, [({}, summary["node"])]),
        *_families(POD_TOTALS, pods),
        *_families(CONTAINERS[:2], containers),
        MetricFamily(
            "resource_scrape_error", "gauge", "1 if the node's usage could not be read.", (), [Sample((), 0)]
        ),
    ]


def _families(
    table: Sequence[SummaryMetric], sources: Sequence[tuple[Labels, JsonMapping]]
) -> Sequence[MetricFamily]:
    return [metric.family(sources) for metric in table]
