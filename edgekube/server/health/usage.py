"""Compute a node's metrics from its statistics summary (the kubelet's /stats/summary).

The summary comes from the node and is not trusted, so all values are checked.
"""

from dataclasses import dataclass
from typing import Annotated

import msgspec

from edgekube.api.kinds.edgekube_v1 import BoardUsage
from edgekube.lib.clock import format_time
from edgekube.lib.formats.decoding import decode_json

Amount = Annotated[float, msgspec.Meta(ge=0, le=1e20)]
MAX_BYTES = 1 << 53
ByteCount = Annotated[int, msgspec.Meta(ge=0, le=MAX_BYTES)]
MAX_METRIC_VALUE = 10**9


class _Part(msgspec.Struct, frozen=True, rename="camel"):
    """The fields that are read from one section of the kubelet's /stats/summary response.

    The sections are `cpu`, `memory`, `network` and `fs`.
    """

    usage_nano_cores: Amount = 0
    working_set_bytes: Amount = 0
    used_bytes: Amount = 0
    capacity_bytes: Amount = 0
    rx_bytes: Amount = 0
    tx_bytes: Amount = 0


class _Sensors(msgspec.Struct, frozen=True, rename="camel"):
    temperature_celsius: float | None = None
    flash_wear_percent: float | None = None
    wifi_signal_dbm: float | None = None
    under_voltage_count: float | None = None
    flash_written_bytes: float | None = None
    under_voltage_since_boot: float | None = None
    throttled_since_boot: float | None = None
    disk_errors: float | None = None
    disk_sync_seconds: float | None = None
    clock_sync_time: float | None = None


class _Today(msgspec.Struct, frozen=True, rename="camel"):
    data_bytes: ByteCount | None = None
    flash_bytes: ByteCount | None = None


class _Month(msgspec.Struct, frozen=True, rename="camel"):
    data_bytes: ByteCount | None = None


class NodeStats(msgspec.Struct, frozen=True):
    """The `node` object in the kubelet's /stats/summary response."""

    cpu: _Part
    memory: _Part
    network: _Part = _Part()
    fs: _Part = _Part()
    board: _Sensors = _Sensors()
    today: _Today = _Today()
    month: _Month = _Month()


class _Summary(msgspec.Struct):
    node: NodeStats


@dataclass(frozen=True, slots=True)
class StatsSample:
    """A node's statistics and their arrival time, in Unix seconds and on the monotonic clock."""

    stats: NodeStats
    time: float
    monotonic: float
    network_kbps: float | None


def read_sample(summary: bytes, before: StatsSample | None, *, time: float, monotonic: float) -> StatsSample:
    """Decode a statistics summary into a sample.

    Args:
        summary: The summary, encoded as JSON.
        before: The node's previous sample, from which the network rate is computed, or None.
        time: The arrival time in Unix seconds.
        monotonic: The arrival time on the monotonic clock, in seconds.

    Raises:
        MalformedData: The summary is invalid.
    """
    stats = decode_json(summary, _Summary).node
    rate = None
    if before is not None and monotonic > before.monotonic:
        old = before.stats.network
        new = stats.network
        transferred_bytes = new.rx_bytes + new.tx_bytes - old.rx_bytes - old.tx_bytes
        rate = (
            transferred_bytes * 8 / 1000 / (monotonic - before.monotonic) if transferred_bytes >= 0 else None
        )
    return StatsSample(stats, time, monotonic, rate)


def usage_of(sample: StatsSample, *, cpus: float, memory: float) -> BoardUsage:
    """Compute a node's usage metrics from a sample.

    Args:
        sample: The node's latest statistics.
        cpus: The number of CPUs in the node.
        memory: The node's memory capacity in bytes.
    """
    stats = sample.stats
    sensors = sample.stats.board
    return BoardUsage(
        time=format_time(sample.time),
        cpu_percent=_percent(stats.cpu.usage_nano_cores / 1e9, cpus),
        memory_percent=_percent(stats.memory.working_set_bytes, memory),
        disk_percent=_percent(stats.fs.used_bytes, stats.fs.capacity_bytes),
        network_kbps=_bounded_int(sample.network_kbps),
        temperature_celsius=_bounded_int(sensors.temperature_celsius),
        flash_wear_percent=_bounded_int(sensors.flash_wear_percent),
        wifi_signal_dbm=_bounded_int(sensors.wifi_signal_dbm),
        network_bytes=_bounded_int(stats.network.rx_bytes + stats.network.tx_bytes, MAX_BYTES),
        flash_written_bytes=_bounded_int(sensors.flash_written_bytes, MAX_BYTES),
        data_today_bytes=stats.today.data_bytes,
        data_month_bytes=stats.month.data_bytes,
        flash_today_bytes=stats.today.flash_bytes,
        under_voltage_count=_bounded_int(sensors.under_voltage_count),
    )


def _percent(part: float, whole: float) -> int:
    return round(min(100 * part / whole, 100)) if whole > 0 else 0


def _bounded_int(value: float | None, limit: int = MAX_METRIC_VALUE) -> int | None:
    return round(value) if value is not None and abs(value) <= limit else None
