"""Converts a node's statistics into the kubelet's four pages of Prometheus metrics.

The input is a report from `agent.kubelet.metrics.report`, or the smaller summary that a node sends
periodically. A metric whose field is missing has no sample. The names and labels of all metrics are defined
here, so a node cannot invent a series.

Samples of resource usage carry the time at which the node measured them, as they do in the kubelet.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

from edgekube.lib.clock import parse_time
from edgekube.lib.json_types import JsonMapping
from edgekube.lib.metrics import Histogram, MetricFamily, Sample, build_info

Labels = Mapping[str, str]


class Source(NamedTuple):
    """The statistics of one node, pod, container, disk or volume."""

    labels: Labels
    stats: JsonMapping
    time: float | None = None


class Metric(NamedTuple):
    """A metric, and the path of its value in the statistics of a `Source`, such as `cpu.usageNanoCores`.

    The value is divided by `unit`. A metric is a counter if its name ends in `_total`, and otherwise a gauge.
    """

    name: str
    path: str
    help: str
    unit: float = 1


MAX_LABEL_LENGTH = 256
"""The length at which label values are cut. Many samples repeat a label, which multiplies its size."""
MAX_DISKS = 16
NANO = 1e9
# fmt: off
CPU = Metric("container_cpu_usage_seconds_total", "cpu.usageCoreNanoSeconds", "CPU time used.", NANO)
WORKING_SET = Metric("container_memory_working_set_bytes", "memory.workingSetBytes", "Working set in bytes.")
START_TIME = Metric("container_start_time_seconds", "started", "Unix time at which the container started.")
CONTAINERS = (
    CPU,
    WORKING_SET,
    START_TIME,
    Metric("container_last_seen", "measured", "Unix time at which the container was last measured."),
    Metric("container_memory_usage_bytes", "memory.usageBytes", "Memory used, including caches."),
    Metric("container_memory_rss", "memory.rssBytes", "Anonymous memory in bytes."),
    Metric("container_memory_cache", "cadvisor.cacheBytes", "Page cache in bytes."),
    Metric("container_memory_swap", "cadvisor.swapBytes", "Swap space used, in bytes."),
    Metric("container_threads", "cadvisor.threads", "Number of threads."),
    Metric("container_cpu_cfs_periods_total", "cadvisor.periods", "Periods of the CPU limit that elapsed."),
    Metric(
        "container_cpu_cfs_throttled_periods_total",
        "cadvisor.throttledPeriods",
        "Periods in which the container reached its CPU limit.",
    ),
    Metric(
        "container_cpu_cfs_throttled_seconds_total",
        "cadvisor.throttledNanoSeconds",
        "Time for which the CPU limit paused the container.",
        NANO,
    ),
    Metric("container_spec_cpu_period", "cadvisor.cpuPeriodMicroseconds", "CPU period in microseconds."),
    Metric("container_spec_cpu_quota", "cadvisor.cpuQuotaMicroseconds", "CPU quota in microseconds."),
    Metric("container_spec_cpu_shares", "cadvisor.cpuShares", "CPU shares."),
    Metric("container_spec_memory_limit_bytes", "cadvisor.memoryLimitBytes", "Memory limit, or 0 for none."),
)
DISKS = (
    Metric("container_fs_reads_total", "reads", "Completed reads."),
    Metric("container_fs_writes_total", "writes", "Completed writes."),
    Metric("container_fs_reads_bytes_total", "readBytes", "Bytes read."),
    Metric("container_fs_writes_bytes_total", "writtenBytes", "Bytes written."),
)
INTERFACES = (
    Metric("container_network_receive_bytes_total", "rxBytes", "Bytes received."),
    Metric("container_network_transmit_bytes_total", "txBytes", "Bytes sent."),
    Metric("container_network_receive_packets_total", "rxPackets", "Packets received."),
    Metric("container_network_transmit_packets_total", "txPackets", "Packets sent."),
    Metric("container_network_receive_packets_dropped_total", "rxDropped", "Incoming packets dropped."),
    Metric("container_network_transmit_packets_dropped_total", "txDropped", "Outgoing packets dropped."),
    Metric("container_network_receive_errors_total", "rxErrors", "Errors while receiving."),
    Metric("container_network_transmit_errors_total", "txErrors", "Errors while sending."),
)
MACHINE = (
    Metric("machine_cpu_cores", "cadvisor.cpus", "Number of logical CPU cores."),
    Metric("machine_memory_bytes", "cadvisor.memoryBytes", "Installed memory."),
)
CLAIMS = (
    Metric("kubelet_volume_stats_capacity_bytes", "capacityBytes", "Size of the volume's file system."),
    Metric("kubelet_volume_stats_available_bytes", "availableBytes", "Available bytes in the file system."),
    Metric("kubelet_volume_stats_used_bytes", "usedBytes", "Used bytes in the file system."),
    Metric("kubelet_volume_stats_inodes", "inodes", "Number of inodes in the file system."),
    Metric("kubelet_volume_stats_inodes_free", "inodesFree", "Free inodes in the file system."),
    Metric("kubelet_volume_stats_inodes_used", "inodesUsed", "Used inodes in the file system."),
)
PROBES = (Metric("prober_probe_total", "count", "Probes by result."),)
ACTIVITY: Sequence[tuple[str, Any, str, str]] = (
    ("kubelet_running_pods", "gauge", "", "Pods with a running container."),
    ("kubelet_active_pods", "gauge", "", "Pods that are running or should be running."),
    ("kubelet_running_containers", "gauge", "container_state", "Containers by state."),
    ("kubelet_evictions", "counter", "eviction_signal", "Pods evicted because of node pressure."),
    ("kubelet_pod_start_duration_seconds", "histogram", "", "Time from a pod's arrival until it runs."),
    ("kubelet_pod_worker_duration_seconds", "histogram", "operation_type", "Time to reconcile a pod."),
    ("kubelet_cgroup_manager_duration_seconds", "histogram", "operation_type", "Time to write a cgroup."),
    ("kubelet_pleg_relist_duration_seconds", "histogram", "", "Time to list all containers."),
    ("kubelet_pleg_relist_interval_seconds", "histogram", "", "Time between lists of all containers."),
    ("kubelet_runtime_operations_total", "counter", "operation_type", "Requests to the container runtime."),
    ("kubelet_runtime_operations_errors_total", "counter", "operation_type", "Failed runtime operations."),
    (
        "kubelet_runtime_operations_duration_seconds",
        "histogram",
        "operation_type",
        "Latency of the container runtime.",
    ),
    ("kubelet_certificate_manager_client_ttl_seconds", "gauge", "", "Time until the certificate expires."),
    (
        "kubelet_certificate_manager_client_expiration_renew_errors",
        "counter",
        "",
        "Failed renewals of the certificate.",
    ),
    ("storage_operation_errors_total", "counter", "operation_name", "Failed volume operations."),
    ("storage_operation_duration_seconds", "histogram", "operation_name", "Latency of volume operations."),
    ("volume_manager_total_volumes", "gauge", "state", "Volumes that pods need, and volumes that are ready."),
    ("process_cpu_seconds_total", "counter", "", "CPU time used by the agent."),
    ("process_resident_memory_bytes", "gauge", "", "Resident memory of the agent."),
)
"""The name, type, label name and help text of each metric in `agent.kubelet.metrics.activity`."""
# fmt: on


def kubelet(report: JsonMapping) -> Iterator[MetricFamily]:
    """Yield the metrics for `/metrics`."""
    node = report["node"]
    yield MetricFamily(
        "kubelet_node_name",
        "gauge",
        "The name of the node. The value is always 1.",
        ("node",),
        [Sample((node["nodeName"],), 1)],
    )
    # Several pods can mount the same claim.
    claims = {
        (pod["podRef"]["namespace"], volume["pvcRef"]["name"]): volume
        for pod in report["pods"]
        for volume in pod.get("volume", ())
        if "pvcRef" in volume
    }
    sources = [
        Source({"namespace": namespace, "persistentvolumeclaim": name}, volume)
        for (namespace, name), volume in claims.items()
    ]
    yield from _families(CLAIMS, sources)
    if "kubelet" not in node:
        return
    yield build_info(node["kubelet"]["version"])
    for name, kind, label, text in ACTIVITY:
        samples = [
            Sample(
                (key[:MAX_LABEL_LENGTH],) if label else (),
                _histogram(value) if kind == "histogram" else value,
            )
            for key, value in node["kubelet"]["metrics"].get(name, {}).items()
        ]
        yield MetricFamily(name, kind, text, (label,) if label else (), samples)


def cadvisor(report: JsonMapping) -> Iterator[MetricFamily]:
    """Yield the metrics for `/metrics/cadvisor`. The series with `id="/"` describe the whole node."""
    empty = dict.fromkeys(("container", "id", "image", "name", "namespace", "pod"), "")
    containers = [_measured(empty | {"id": "/"}, report["node"])]
    disks = []
    interfaces = []
    for pod in report["pods"]:
        of_pod = empty | _pod_labels(pod) | {"id": f"/pod{pod['podRef']['uid']}"[:MAX_LABEL_LENGTH]}
        if network := pod.get("network"):
            interfaces.append(Source(of_pod | {"interface": "eth0"}, network, parse_time(network["time"])))
        for container in pod["containers"]:
            identity = container.get("containerID", "").rpartition("/")[2]
            labels = of_pod | {
                "container": container["name"],
                "id": f"{of_pod['id']}/{identity}",
                "image": container.get("image", ""),
                "name": identity,
            }
            source = _measured(labels, container)
            containers.append(source)
            disks += [
                Source(labels | {"device": disk["device"]}, disk, source.time)
                for disk in container.get("disks", ())[:MAX_DISKS]
            ]
    yield from _families(MACHINE, [Source({}, report["node"])])
    yield from _families(CONTAINERS, containers)
    yield from _families(DISKS, disks)
    yield from _families(INTERFACES, interfaces)


def resources(report: JsonMapping) -> Iterator[MetricFamily]:
    """Yield the metrics for `/metrics/resource`, which metrics-server reads."""
    pods = [pod for pod in report["pods"] if "cpu" in pod]
    for scope, sources in (
        ("node", [_measured({}, report["node"])]),
        ("pod", [_measured(_pod_labels(pod), pod) for pod in pods]),
    ):
        totals = [each._replace(name=each.name.replace("container", scope)) for each in (CPU, WORKING_SET)]
        yield from _families(totals, sources)
    containers = [
        _measured({"container": container["name"], **_pod_labels(pod)}, container)
        for pod in pods
        for container in pod["containers"]
    ]
    yield from _families((CPU, WORKING_SET, START_TIME), containers)
    text = "1 if the node's usage could not be read."
    yield MetricFamily("resource_scrape_error", "gauge", text, (), [Sample((), 0)])


def probes(report: JsonMapping) -> Iterator[MetricFamily]:
    """Yield the metrics for `/metrics/probes`."""
    sources = [
        Source(
            _pod_labels(pod)
            | {"container": probe["container"], "pod_uid": pod["podRef"]["uid"]}
            | {"probe_type": probe["type"], "result": probe["result"]},
            probe,
        )
        for pod in report["pods"]
        for probe in pod.get("probes", ())
    ]
    yield from _families(PROBES, sources)


PAGES: Mapping[str, Callable[[JsonMapping], Iterable[MetricFamily]]] = {
    "metrics": kubelet,
    "metrics/cadvisor": cadvisor,
    "metrics/probes": probes,
    "metrics/resource": resources,
}
"""The function that yields the metrics of each page."""


def _pod_labels(pod: JsonMapping) -> dict[str, str]:
    return {"namespace": pod["podRef"]["namespace"], "pod": pod["podRef"]["name"]}


def _measured(labels: Labels, stats: JsonMapping) -> Source:
    """Return the source for a node, pod or container, and add its times as numbers."""
    time = parse_time(stats["cpu"]["time"])
    started = parse_time(stats.get("startTime", "")) or None
    return Source(labels, {**stats, "measured": time, "started": started}, time)


def _families(metrics: Sequence[Metric], sources: Sequence[Source]) -> Iterator[MetricFamily]:
    """Yield each metric with its samples. All sources must have the same label names, in the same order."""
    names = tuple(sources[0].labels) if sources else ()
    for metric in metrics:
        section, _, field = metric.path.rpartition(".")
        samples = [
            Sample([label[:MAX_LABEL_LENGTH] for label in labels.values()], value / metric.unit, time)
            for labels, stats, time in sources
            if (value := (stats.get(section, {}) if section else stats).get(field)) is not None
        ]
        is_counter = metric.name.endswith("_total")
        yield MetricFamily(metric.name, "counter" if is_counter else "gauge", metric.help, names, samples)


def _histogram(encoded: JsonMapping) -> Histogram:
    histogram = Histogram(encoded["bounds"])
    histogram.counts = encoded["counts"]
    histogram.total = encoded["sum"]
    return histogram
