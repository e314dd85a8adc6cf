"""Prometheus metrics of boards, on the /metrics of the server that leads. A silent board has no figures."""

from collections.abc import Callable, Iterable, Iterator, Mapping

from edgekube.api.kinds.edgekube_v1 import Board, BoardUsage
from edgekube.dashboards.usage import NodeStats, StatsSample
from edgekube.lib.metrics import MetricFamily, Sample

PREFIX = "edgekube_board_"
INFO = ("place", "model", "serial", "version", "kernel", "firmware")
STATES: Mapping[str, tuple[str, Callable[[Board], float | None]]] = {
    "online": ("1 while the board is connected.", lambda board: board.is_online),
    "ready": ("1 while the board can run pods.", lambda board: board.status == "Ready"),
    "pods": ("Pods on the board that have not ended.", lambda board: board.pods),
    "data_budget_bytes": ("Bytes a day that the link may carry.", lambda board: board.data_budget_bytes),
    "flash_budget_bytes": ("Bytes a day that may be written.", lambda board: board.flash_budget_bytes),
}
FIGURES: Mapping[str, tuple[str, Callable[[BoardUsage, NodeStats], float | None]]] = {
    "cpu_usage_ratio": ("Share of all processors in use.", lambda usage, _: usage.cpu_percent / 100),
    "memory_usage_ratio": (
        "Share of the memory in the working set.",
        lambda usage, _: usage.memory_percent / 100,
    ),
    "disk_usage_ratio": (
        "Share of the agent's file system in use.",
        lambda usage, _: usage.disk_percent / 100,
    ),
    "temperature_celsius": ("Temperature of the chip.", lambda _, stats: stats.board.temperature_celsius),
    "flash_wear_ratio": (
        "Share of the flash memory's life that is used.",
        lambda usage, _: usage.flash_wear_percent and usage.flash_wear_percent / 100,
    ),
    "wifi_signal_dbm": ("Strength of the Wi-Fi signal.", lambda usage, _: usage.wifi_signal_dbm),
    "under_voltage_total": (
        "Times the supply voltage was too low.",
        lambda usage, _: usage.under_voltage_count,
    ),
    "flash_written_bytes_total": (
        "Bytes written to the disk.",
        lambda _, stats: stats.board.flash_written_bytes,
    ),
    "under_voltage_since_boot": (
        "1 if the supply voltage was too low.",
        lambda _, stats: stats.board.under_voltage_since_boot,
    ),
    "throttled_since_boot": (
        "1 if the chip was slowed down.",
        lambda _, stats: stats.board.throttled_since_boot,
    ),
    "disk_errors_total": (
        "Errors of the disk and its file system.",
        lambda _, stats: stats.board.disk_errors,
    ),
    "disk_sync_seconds": (
        "Time that the disk takes for a sync.",
        lambda _, stats: stats.board.disk_sync_seconds,
    ),
    "clock_sync_timestamp_seconds": (
        "When the clock was last synchronized.",
        lambda _, stats: stats.board.clock_sync_time,
    ),
    "data_today_bytes": (
        "Bytes on the link since the board's midnight.",
        lambda usage, _: usage.data_today_bytes,
    ),
    "flash_today_bytes": (
        "Bytes written since the board's midnight.",
        lambda usage, _: usage.flash_today_bytes,
    ),
    "network_receive_bytes_total": ("Bytes received.", lambda _, stats: stats.network.rx_bytes),
    "network_transmit_bytes_total": ("Bytes sent.", lambda _, stats: stats.network.tx_bytes),
}


def collect_metrics(boards: Iterable[Board], samples: Mapping[str, StatsSample]) -> Iterator[MetricFamily]:
    """Yield the metrics of all boards."""
    named = [(board.metadata.name, board) for board in boards]
    yield MetricFamily(
        f"{PREFIX}info",
        "gauge",
        "What and where a board is.",
        ("node", *INFO),
        [Sample((name, *(getattr(board, field) for field in INFO)), 1) for name, board in named],
    )
    yield MetricFamily(
        f"{PREFIX}problem",
        "gauge",
        "1 while a board has the problem.",
        ("node", "type", "severity", "remedy"),
        [
            Sample((name, each.type, each.severity, f"{each.remedy} {each.command}".strip()), 1)
            for name, board in named
            for each in board.problems
        ],
    )
    for metric, (text, state) in STATES.items():
        found = [
            Sample((name,), float(value)) for name, board in named if (value := state(board)) is not None
        ]
        yield MetricFamily(PREFIX + metric, "gauge", text, ("node",), found)
    online = [
        (name, board.usage, samples[name].stats) for name, board in named if board.is_online and board.usage
    ]
    for metric, (text, figure) in FIGURES.items():
        found = [
            Sample((name,), value)
            for name, usage, stats in online
            if (value := figure(usage, stats)) is not None
        ]
        yield MetricFamily(
            PREFIX + metric, "counter" if metric.endswith("_total") else "gauge", text, ("node",), found
        )
