"""Reports resource usage in the format of the kubelet's summary API (/stats/summary)."""

import asyncio
import logging
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any

import msgspec

from edgekube.agent.kubelet.common import container_labels
from edgekube.agent.kubelet.common.gate_names import is_gate_pod
from edgekube.agent.kubelet.containers.cache import ContainerCache
from edgekube.agent.kubelet.status.budget import BudgetMeter
from edgekube.agent.kubelet.status.hardware import HardwareStatus
from edgekube.agent.kubelet.status.network_state import NetworkState
from edgekube.agent.state.reporter import Reporter
from edgekube.client.control.object_errors import ObjectErrors
from edgekube.config.kubelet import KubeletConfig
from edgekube.host.board.base import Board, BoardStats
from edgekube.host.network.base import TrafficCounters
from edgekube.host.runtime.base import ContainerInfo, ContainerManager, ContainerStats
from edgekube.lib.clock import Clock, format_time
from edgekube.lib.errors import EdgekubeError

log = logging.getLogger(__name__)

MAX_PERIODS_BETWEEN_REPORTS = 8
"""The number of periods after which a summary is sent even if little has changed."""
SETTLING_PERIODS = 3
"""The number of periods after a container starts during which every summary is sent.

The first sample has no CPU rate, and autoscalers ignore samples from before the container was ready.
"""
METERED_PERIODS = 20
"""The number of periods between summaries on a metered connection.

A summary is sent earlier only if the set of containers changes.
"""
OVER_BUDGET_PERIODS = 120
"""The number of periods between summaries while the node is over budget. None is sent earlier."""
MIN_CHANGE_FRACTION = 0.1
"""The relative change in a container's usage that is significant. It equals the autoscalers' tolerance."""
MIN_CHANGE_NANO_CORES = 10_000_000
"""Changes in CPU usage up to this amount are never significant."""
MIN_CHANGE_BYTES = 4 << 20
"""Changes in memory usage up to this amount are never significant."""

UsageByContainer = Mapping[str, tuple[int, int]]
"""The CPU usage in nanocores and the memory usage in bytes, by container ID."""


@dataclass(frozen=True, slots=True)
class CpuSample:
    """The cumulative CPU time at one moment. Two samples give a usage rate."""

    at: float
    cpu_ns: int


@dataclass(frozen=True, slots=True, kw_only=True)
class Measurement:
    """The resource usage of the node and its running containers at the Unix time `at`."""

    at: float
    node: Mapping[str, Any]
    """The `node` section of the stats summary."""
    infos: list[ContainerInfo]
    used: Mapping[str, ContainerStats]
    """The runtime's statistics, by container ID."""
    rates: Mapping[str, int]
    """The CPU usage in nanocores, by container ID."""


def nano_cores(before: CpuSample | None, now: CpuSample) -> int:
    """Return the CPU usage between two samples in nanocores, or 0 if it cannot be computed."""
    if before is None or now.at <= before.at or now.cpu_ns < before.cpu_ns:
        return 0
    return int((now.cpu_ns - before.cpu_ns) / (now.at - before.at))


@dataclass(frozen=True, slots=True, kw_only=True)
class SummaryBuilder:
    """Formats measurements as the parts of a stats summary."""

    node_name: str
    meter: BudgetMeter
    network: NetworkState
    hardware: Callable[[], HardwareStatus]
    errors: ObjectErrors

    def node(self, usage: BoardStats, rate: int, now: float) -> dict[str, Any]:
        """Return the `node` section of the kubelet stats summary.

        Args:
            rate: The node's CPU usage, in nanocores.
            now: The current time, in seconds since the epoch.
        """
        time = format_time(now)
        return {
            "nodeName": self.node_name,
            "cpu": {"time": time, "usageNanoCores": rate, "usageCoreNanoSeconds": usage.cpu_ns},
            "memory": {
                "time": time,
                "availableBytes": usage.memory_available,
                "usageBytes": usage.memory_used,
                "workingSetBytes": usage.memory_working_set,
            },
            "board": {"temperatureCelsius": usage.temperature, **self.hardware().metrics},
            "today": {"dataBytes": self.meter.spent.data, "flashBytes": self.meter.spent.flash},
            "month": {"dataBytes": self.meter.spent.month_data},
            "network": {"time": time, "rxBytes": usage.received_bytes, "txBytes": usage.sent_bytes},
            "fs": {
                "time": time,
                "capacityBytes": usage.disk_capacity,
                "availableBytes": usage.disk_available,
                "usedBytes": usage.disk_capacity - usage.disk_available,
                "inodes": usage.inodes,
                "inodesFree": usage.inodes_free,
            },
        }

    async def pods(
        self,
        infos: list[ContainerInfo],
        used: Mapping[str, ContainerStats],
        rates: Mapping[str, int],
        *,
        now: float,
    ) -> list[dict[str, Any]]:
        """Return the `pods` section of the kubelet stats summary.

        Args:
            infos: The containers to include.
            used: The runtime's statistics, by container ID.
            rates: The CPU usage in nanocores, by container ID.
            now: The current time, in seconds since the epoch.
        """
        by_pod: dict[str, list[ContainerInfo]] = {}
        for info in infos:
            by_pod.setdefault(info.labels.get(container_labels.POD_UID, ""), []).append(info)
        found = []
        for uid, pod_containers in by_pod.items():
            with self.errors.isolate(container_labels.pod_of(pod_containers[0].labels), component="stats"):
                containers = [
                    _container(info, used[info.id], rates[info.id], now=now) for info in pod_containers
                ]
                pod = {
                    "podRef": {
                        "name": pod_containers[0].labels.get(container_labels.POD_NAME, ""),
                        "namespace": pod_containers[0].labels.get(container_labels.POD_NAMESPACE, ""),
                        "uid": uid,
                    },
                    "startTime": format_time(min(info.started_at for info in pod_containers)),
                    "containers": containers,
                    "cpu": _total(containers, "cpu", now),
                    "memory": _total(containers, "memory", now),
                }
                if (traffic := await self.traffic(uid)) is not None:
                    pod["network"] = {
                        "time": format_time(now),
                        "name": "eth0",
                        "rxBytes": traffic.received_bytes,
                        "txBytes": traffic.sent_bytes,
                    }
                found.append(pod)
        return found

    async def traffic(self, uid: str) -> TrafficCounters | None:
        """Return the counters of a pod's network interface, or None if it has none."""
        network = self.network.pod_network
        if network is None:
            return None
        try:
            return await network.traffic(uid)
        except EdgekubeError:
            return None


class StatsLoop:
    """Measures the resource usage of the node and its pods every `stats_period`.

    It sends a summary to the server when the usage has changed significantly, or when the last summary is too
    old.
    """

    def __init__(
        self,
        *,
        config: KubeletConfig,
        board: Board,
        meter: BudgetMeter,
        runtime: ContainerManager,
        containers: ContainerCache,
        summaries: SummaryBuilder,
        reporter: Reporter,
        on_summary: Callable[[Mapping[str, Any]], None],
        clock: Clock,
    ) -> None:
        self._config = config
        self._board = board
        self._meter = meter
        self._runtime = runtime
        self._containers = containers
        self._summaries = summaries
        self._reporter = reporter
        self._on_summary = on_summary
        self._clock = clock
        self._readings: dict[str, CpuSample] = {}
        self._sent: UsageByContainer | None = None
        self._skipped = self._steady = 0
        self.latest: Measurement | None = None

    async def run(self) -> None:
        """Measure and report resource usage until the task is canceled."""
        log.info("reading the resource usage of node and pods every %.0f s", self._config.stats_period)
        try:
            while True:
                try:
                    await self._report()
                except EdgekubeError as error:
                    log.warning("stats: %s", error)
                await asyncio.sleep(self._config.stats_period)
        finally:
            self._meter.flush()

    async def _report(self) -> None:
        now = self._clock()
        usage = self._board.stats()
        was_over = self._meter.status.is_over
        await self._meter.count(usage)
        used = {item.id: item for item in await self._runtime.stats()}
        infos = [
            info
            for info in self._containers.all()
            if info.id in used and not is_gate_pod(info.labels.get(container_labels.POD_UID, ""))
        ]
        readings = {"": CpuSample(now, usage.cpu_ns)} | {
            i.id: CpuSample(now, used[i.id].cpu_ns) for i in infos
        }
        rates = {key: nano_cores(self._readings.get(key), reading) for key, reading in readings.items()}
        self._steady = self._steady + 1 if readings.keys() <= self._readings.keys() else 0
        self._readings = readings
        node = self._summaries.node(usage, rates[""], now)
        budget = self._meter.status
        self._on_summary(node)
        self.latest = Measurement(at=now, node=node, infos=infos, used=used, rates=rates)
        current = {info.id: (rates[info.id], used[info.id].working_set_bytes) for info in infos}
        self._skipped += 1
        if budget.is_over:
            due = not was_over or self._skipped >= OVER_BUDGET_PERIODS
        else:
            due = is_due(self._sent, current, periods=self._skipped, metered=budget.is_metered)
        if due:
            pods = await self._summaries.pods(infos, used, rates, now=now)
            self._sent = current if self._steady >= SETTLING_PERIODS else None
            self._skipped = 0
            self._reporter.stats(msgspec.json.encode({"node": node, "pods": pods}))


def _container(info: ContainerInfo, usage: ContainerStats, rate: int, *, now: float) -> dict[str, Any]:
    time = format_time(now)
    return {
        "name": info.labels.get(container_labels.CONTAINER_NAME, ""),
        "startTime": format_time(info.started_at),
        "cpu": {"time": time, "usageNanoCores": rate, "usageCoreNanoSeconds": usage.cpu_ns},
        "memory": {
            "time": time,
            "usageBytes": usage.memory_bytes,
            "workingSetBytes": usage.working_set_bytes,
        },
    }


def _total(containers: list[dict[str, Any]], resource: str, now: float) -> dict[str, Any]:
    names = [name for name in containers[0][resource] if name != "time"]
    return {
        "time": format_time(now),
        **{name: sum(item[resource][name] for item in containers) for name in names},
    }


def is_due(sent: UsageByContainer | None, current: UsageByContainer, *, periods: int, metered: bool) -> bool:
    """Return whether a new summary of resource usage should be sent to the server.

    Args:
        sent: The usage in the last summary that was sent. None forces a new summary.
        current: The current usage.
        periods: The number of measurement periods since the last summary was sent.
        metered: Whether the node's network connection is metered, that is, billed by data volume.
    """
    if (
        sent is None
        or sent.keys() != current.keys()
        or periods >= (METERED_PERIODS if metered else MAX_PERIODS_BETWEEN_REPORTS)
    ):
        return True
    return not metered and any(
        abs(new - old) > max(MIN_CHANGE_FRACTION * old, min_change)
        for key in current
        for old, new, min_change in zip(
            sent[key], current[key], (MIN_CHANGE_NANO_CORES, MIN_CHANGE_BYTES), strict=True
        )
    )
