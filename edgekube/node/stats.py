"""Resource usage in the format of kubelet's summary API (/stats/summary)."""

import asyncio
import logging
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

import msgspec

from edgekube.board.base import Board, BoardStats
from edgekube.lib.clock import format_time
from edgekube.lib.errors import EdgekubeError
from edgekube.lib.files import write_unsynced
from edgekube.network.base import TrafficCounters
from edgekube.node import container_labels
from edgekube.node.budget import BudgetMeter
from edgekube.node.kubelet_context import KubeletContext
from edgekube.runtime.base import ContainerInfo, ContainerStats

log = logging.getLogger(__name__)

AT_LEAST = 8
"""Periods after which the summary is sent though hardly anything changed."""
SETTLING_PERIODS = 3
"""After a container began, each is sent: the first has no rate, and autoscalers ignore those before it was ready."""
METERED_PERIODS = 20
"""The same on a metered link, where nothing but other containers has it sent sooner."""
OVER_BUDGET_PERIODS = 120
"""The same over budget, where nothing has."""
NEWS_SHARE, NEWS_NANO_CORES, NEWS_BYTES = 0.1, 10_000_000, 4 << 20
"""A container's use is news when it has changed by that share, autoscalers' tolerance, and by that much."""

ContainerUse = Mapping[str, tuple[int, int]]
"""Billionths of a core and bytes, by container."""


@dataclass(frozen=True, slots=True)
class CpuSample:
    """CPU time at a point in time; two samples give a rate."""

    at: float
    cpu_ns: int


def nano_cores(before: CpuSample | None, now: CpuSample) -> int:
    """Return CPU use in billionths of a core between two readings."""
    if before is None or now.at <= before.at or now.cpu_ns < before.cpu_ns:
        return 0
    return int((now.cpu_ns - before.cpu_ns) / (now.at - before.at))


class StatsLoop:
    """Reads the usage every `stats_period`, and sends the summary when that is news or due."""

    def __init__(self, context: KubeletContext, board: Board, *, meter: BudgetMeter) -> None:
        self._context, self._board, self._meter = context, board, meter
        self._readings: dict[str, CpuSample] = {}
        self._sent: ContainerUse | None = None
        self._skipped = self._steady = 0

    async def run(self) -> None:
        """Report until cancelled."""
        log.info(
            "reading the resource usage of node and pods every %.0f s", self._context.config.stats_period
        )
        while True:
            try:
                await self._report()
            except EdgekubeError as error:
                log.warning("stats: %s", error)
            await asyncio.sleep(self._context.config.stats_period)

    async def _report(self) -> None:
        now = self._context.clock()
        usage, was_over = self._board.stats(), self._context.budget.is_over
        await self._meter.count(usage)
        used = {item.id: item for item in await self._context.runtime.containers.stats()}
        infos = [info for info in self._context.containers.all() if info.id in used]
        readings = {"": CpuSample(now, usage.cpu_ns)} | {
            i.id: CpuSample(now, used[i.id].cpu_ns) for i in infos
        }
        rates = {key: nano_cores(self._readings.get(key), reading) for key, reading in readings.items()}
        self._steady = self._steady + 1 if readings.keys() <= self._readings.keys() else 0
        self._readings = readings
        node, budget = self._node(usage, rates[""], now), self._context.budget
        self._context.on_summary(node)
        use = {info.id: (rates[info.id], used[info.id].working_set_bytes) for info in infos}
        self._skipped += 1
        if budget.is_over:
            due = not was_over or self._skipped >= OVER_BUDGET_PERIODS
        else:
            due = is_due(self._sent, use, periods=self._skipped, metered=budget.is_metered)
        if not due and not self._context.config.port:
            return
        summary = msgspec.json.encode({"node": node, "pods": await self._pods(infos, used, rates, now=now)})
        if self._context.config.port:
            write_unsynced(self._context.config.summary_file, summary)
        if due:
            self._sent, self._skipped = use if self._steady >= SETTLING_PERIODS else None, 0
            self._context.reporter.stats(summary)

    def _node(self, usage: BoardStats, rate: int, now: float) -> dict[str, Any]:
        time = format_time(now)
        return {
            "nodeName": self._context.config.node_name,
            "cpu": {"time": time, "usageNanoCores": rate, "usageCoreNanoSeconds": usage.cpu_ns},
            "memory": {
                "time": time,
                "availableBytes": usage.memory_available,
                "usageBytes": usage.memory_used,
                "workingSetBytes": usage.memory_working_set,
            },
            "board": {"temperatureCelsius": usage.temperature, **self._context.hardware.figures},
            "today": {"dataBytes": self._meter.spent.data, "flashBytes": self._meter.spent.flash},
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

    async def _pods(
        self,
        infos: list[ContainerInfo],
        used: Mapping[str, ContainerStats],
        rates: Mapping[str, int],
        *,
        now: float,
    ) -> list[dict[str, Any]]:
        by_pod: dict[str, list[ContainerInfo]] = {}
        for info in infos:
            by_pod.setdefault(info.labels.get(container_labels.POD_UID, ""), []).append(info)
        found = []
        for uid, own in by_pod.items():
            containers = [_container(info, used[info.id], rates[info.id], now=now) for info in own]
            pod = {
                "podRef": {
                    "name": own[0].labels.get(container_labels.POD_NAME, ""),
                    "namespace": own[0].labels.get(container_labels.POD_NAMESPACE, ""),
                    "uid": uid,
                },
                "startTime": format_time(min(info.started_at for info in own)),
                "containers": containers,
                "cpu": _total(containers, "cpu", now),
                "memory": _total(containers, "memory", now),
            }
            if (traffic := await self._traffic(uid)) is not None:
                pod["network"] = {
                    "time": format_time(now), "name": "eth0", "rxBytes": traffic.received_bytes, "txBytes": traffic.sent_bytes,
                }  # fmt: skip
            found.append(pod)
        return found

    async def _traffic(self, uid: str) -> TrafficCounters | None:
        network = self._context.network
        if network is None:
            return None
        try:
            return await network.traffic(uid)
        except EdgekubeError:
            return None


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


def _total(containers: list[dict[str, Any]], what: str, now: float) -> dict[str, Any]:
    names = [name for name in containers[0][what] if name != "time"]
    return {
        "time": format_time(now),
        **{name: sum(item[what][name] for item in containers) for name in names},
    }


def is_due(sent: ContainerUse | None, use: ContainerUse, *, periods: int, metered: bool) -> bool:
    """Tell whether a summary is worth its bytes, `periods` after the one that was sent."""
    if sent is None or sent.keys() != use.keys() or periods >= (METERED_PERIODS if metered else AT_LEAST):
        return True
    return not metered and any(
        abs(new - old) > max(NEWS_SHARE * old, least)
        for key in use
        for old, new, least in zip(sent[key], use[key], (NEWS_NANO_CORES, NEWS_BYTES), strict=True)
    )
