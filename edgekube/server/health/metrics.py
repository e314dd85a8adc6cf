"""Export Prometheus metrics about nodes, problems and volumes on the /metrics endpoint of the leader.

Offline nodes have no usage metrics.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence

from msgspec.structs import astuple

from edgekube.api.edge.problems import ProblemList
from edgekube.api.kinds.edgekube_v1 import Board, BoardUsage, VolumeSummary
from edgekube.lib.clock import parse_time
from edgekube.lib.metrics import MetricFamily, Sample
from edgekube.server.health.usage import NodeStats, StatsSample

PREFIX = "edgekube_node_"
INFO = ("zone", "model", "serial", "version", "kernel", "firmware")
STATE_METRICS: Mapping[str, tuple[str, Callable[[Board], float | None]]] = {
    "online": ("1 if the node is connected to the server, otherwise 0.", lambda board: board.is_online),
    "ready": ("1 if the node is ready to run pods, otherwise 0.", lambda board: board.status == "Ready"),
    "pods": ("Number of pods on the node that have not terminated.", lambda board: board.pods),
    "data_budget_bytes": (
        "Daily budget for the node's network traffic, in bytes.",
        lambda board: board.data_budget_bytes,
    ),
    "flash_budget_bytes": (
        "Daily budget for the node's disk writes, in bytes.",
        lambda board: board.flash_budget_bytes,
    ),
}
USAGE_METRICS: Mapping[str, tuple[str, Callable[[BoardUsage, NodeStats], float | None]]] = {
    "cpu_usage_ratio": (
        "Fraction of the node's CPU capacity in use.",
        lambda usage, _: usage.cpu_percent / 100,
    ),
    "memory_usage_ratio": (
        "Fraction of the node's memory in the working set.",
        lambda usage, _: usage.memory_percent / 100,
    ),
    "disk_usage_ratio": (
        "Fraction in use of the file system that holds the agent's data.",
        lambda usage, _: usage.disk_percent / 100,
    ),
    "temperature_celsius": (
        "Temperature of the SoC in degrees Celsius.",
        lambda _, stats: stats.board.temperature_celsius,
    ),
    "flash_wear_ratio": (
        "Fraction of the flash memory's lifetime that is used up.",
        lambda usage, _: usage.flash_wear_percent and usage.flash_wear_percent / 100,
    ),
    "wifi_signal_dbm": ("Wi-Fi signal strength in dBm.", lambda usage, _: usage.wifi_signal_dbm),
    "under_voltage_total": (
        "Number of times the supply voltage was too low.",
        lambda usage, _: usage.under_voltage_count,
    ),
    "flash_written_bytes_total": (
        "Total bytes written to the disk.",
        lambda _, stats: stats.board.flash_written_bytes,
    ),
    "under_voltage_since_boot": (
        "1 if the supply voltage has been too low since boot.",
        lambda _, stats: stats.board.under_voltage_since_boot,
    ),
    "throttled_since_boot": (
        "1 if the CPU has been throttled since boot.",
        lambda _, stats: stats.board.throttled_since_boot,
    ),
    "disk_errors_total": (
        "Number of disk and file system errors.",
        lambda _, stats: stats.board.disk_errors,
    ),
    "disk_sync_seconds": (
        "Duration of a disk sync in seconds.",
        lambda _, stats: stats.board.disk_sync_seconds,
    ),
    "clock_sync_timestamp_seconds": (
        "Unix time of the last clock synchronization.",
        lambda _, stats: stats.board.clock_sync_time,
    ),
    "data_today_bytes": (
        "Bytes of network traffic since midnight on the node.",
        lambda usage, _: usage.data_today_bytes,
    ),
    "data_month_bytes": (
        "Bytes of network traffic since the first day of the month on the node.",
        lambda usage, _: usage.data_month_bytes,
    ),
    "flash_today_bytes": (
        "Bytes written to the disk since midnight on the node.",
        lambda usage, _: usage.flash_today_bytes,
    ),
    "network_receive_bytes_total": (
        "Total bytes received from the network.",
        lambda _, stats: stats.network.rx_bytes,
    ),
    "network_transmit_bytes_total": (
        "Total bytes sent to the network.",
        lambda _, stats: stats.network.tx_bytes,
    ),
}


def collect_metrics(boards: Iterable[Board], samples: Mapping[str, StatsSample]) -> Iterator[MetricFamily]:
    """Yield the Prometheus metric families for all nodes.

    Args:
        boards: The Board object (health summary) of each node.
        samples: The latest statistics of each node, by node name.
    """
    named = [(board.metadata.name, board) for board in boards]
    yield MetricFamily(
        f"{PREFIX}info",
        "gauge",
        "Zone, hardware and software versions of the node. The value is always 1.",
        ("node", *INFO),
        [Sample((name, *(getattr(board, field) for field in INFO)), 1) for name, board in named],
    )
    for metric, (text, state) in STATE_METRICS.items():
        found = [
            Sample((name,), float(value)) for name, board in named if (value := state(board)) is not None
        ]
        yield MetricFamily(PREFIX + metric, "gauge", text, ("node",), found)
    online = [
        (name, board.usage, samples[name].stats) for name, board in named if board.is_online and board.usage
    ]
    for metric, (text, read_value) in USAGE_METRICS.items():
        found = [
            Sample((name,), value)
            for name, usage, stats in online
            if (value := read_value(usage, stats)) is not None
        ]
        yield MetricFamily(
            PREFIX + metric, "counter" if metric.endswith("_total") else "gauge", text, ("node",), found
        )


def collect_problem_metrics(problems: ProblemList) -> Iterator[MetricFamily]:
    """Yield the Prometheus metric family for the list of problems."""
    yield MetricFamily(
        "edgekube_problem",
        "gauge",
        "1 for each problem that `edgekube status` shows, or the number of nodes that share the problem.",
        # Prometheus adds the label `namespace` of the scrape target, so the subject's has another name. The
        # texts are left out, because each change of them would start a new series.
        ("reason", "severity", "kind", "subject_namespace", "name", "docs"),
        [
            Sample((each.reason, each.severity, *astuple(each.subject), each.docs), len(each.members) or 1)
            for each in problems.shown
        ],
    )


def collect_volume_metrics(volumes: Sequence[VolumeSummary], *, now: float) -> Iterator[MetricFamily]:
    """Yield the Prometheus metric families for the local-path volumes. `now` is in Unix seconds."""
    labels = ("claim_namespace", "claim")
    claims = [((each.metadata.namespace, each.metadata.name), each) for each in volumes]
    yield MetricFamily(
        "edgekube_volume_info",
        "gauge",
        "Node and status of the claim's volume. The value is always 1.",
        (*labels, "volume", "node", "status"),
        [Sample((*claim, each.volume, each.node, each.status), 1) for claim, each in claims],
    )
    gauges: Mapping[str, tuple[str, Callable[[VolumeSummary], float | None]]] = {
        "used_bytes": ("Approximate size of the volume's data, in bytes.", lambda each: each.used_bytes),
        "standby_copies": ("Number of complete copies on other nodes.", lambda each: len(each.copies)),
        "copy_age_seconds": (
            "Age of the newest standby copy, or 0 if a recent check found no change since that copy.",
            lambda each: _copy_age_seconds(each, now),
        ),
        "backup_age_seconds": (
            "Age of the newest backup. A volume without a backup has no sample.",
            lambda each: now - parse_time(each.backup_time) if each.backup_time else None,
        ),
    }
    for metric, (text, read_value) in gauges.items():
        found = [Sample(claim, value) for claim, each in claims if (value := read_value(each)) is not None]
        yield MetricFamily(f"edgekube_volume_{metric}", "gauge", text, labels, found)


def _copy_age_seconds(volume: VolumeSummary, now: float) -> float | None:
    ages = (0 if each.is_current else now - parse_time(each.time) for each in volume.copies if each.time)
    return min(ages, default=None)
