"""
Metrics of a node's summary: cAdvisor's names and those of the kubelet's resource metrics (KEP-2371).

Each sample has the time the node took it at, since a summary may be some reports old.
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
    """One metric: its name, and where the summary has its value."""

    name: str
    kind: Literal["counter", "gauge"]
    help: str
    part: str
    """The member that holds the value, and its time."""
    value: Read

    def family(self, holders: Sequence[tuple[Labels, JsonMapping]]) -> MetricFamily:
        """Return the samples of all holders that have a value."""
        samples = [
            Sample([*labels.values()], self.value(part), parse_time(part["time"]))
            for labels, holder in holders
            if (part := holder.get(self.part)) is not None
        ]
        names = tuple(holders[0][0]) if holders else ()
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
    """Return the statuses of pods' containers by namespace, pod and container."""
    return {
        (pod["metadata"]["namespace"], pod["metadata"]["name"], status["name"]): status
        for pod in pods
        for kind in ("initContainerStatuses", "containerStatuses", "ephemeralContainerStatuses")
        for status in (pod.get("status") or {}).get(kind) or ()
    }


def cadvisor(
    summary: JsonMapping, images: Mapping[tuple[str, str, str], JsonMapping]
) -> Sequence[MetricFamily]:
    """Return /metrics/cadvisor; `images` has container statuses by namespace, pod and container."""
    containers: list[tuple[Labels, JsonMapping]] = []
    pods: list[tuple[Labels, JsonMapping]] = []
    for pod in summary.get("pods", ()):
        where = {"namespace": pod["podRef"]["namespace"], "pod": pod["podRef"]["name"]}
        pods.append(
            ({"container": "", "id": f"/pod{pod['podRef']['uid']}", "interface": "eth0", **where}, pod)
        )
        for own in pod["containers"]:
            status = images.get((where["namespace"], where["pod"], own["name"]), {})
            identity = status.get("containerID", "").rpartition("/")[2]
            labels = {
                "container": own["name"],
                "id": f"/pod{pod['podRef']['uid']}/{identity}",
                "image": status.get("image", ""),
                "name": identity,
                **where,
            }
            containers.append((labels, own))
    return [*_families(CONTAINERS, containers), *_families(PODS, pods)]


def resources(summary: JsonMapping) -> Sequence[MetricFamily]:
    """Return /metrics/resource."""
    containers: list[tuple[Labels, JsonMapping]] = []
    pods: list[tuple[Labels, JsonMapping]] = []
    for pod in summary.get("pods", ()):
        where = {"namespace": pod["podRef"]["namespace"], "pod": pod["podRef"]["name"]}
        pods.append((where, pod))
        containers += [({"container": own["name"], **where}, own) for own in pod["containers"]]
    return [
        *_families(NODE, [({}, summary["node"])]),
        *_families(POD_TOTALS, pods),
        *_families(CONTAINERS[:2], containers),
        MetricFamily(
            "resource_scrape_error", "gauge", "1 if the node's usage could not be read.", (), [Sample((), 0)]
        ),
    ]


def _families(
    table: Sequence[SummaryMetric], holders: Sequence[tuple[Labels, JsonMapping]]
) -> Sequence[MetricFamily]:
    return [metric.family(holders) for metric in table]
