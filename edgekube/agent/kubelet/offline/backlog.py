"""Stores events and metrics on disk while the node is offline, and sends them when it reconnects.

The file exists only until its contents have been delivered. The longer the outage lasts, the less often the
file is written, which spares the SD card. If a power cut may have lost records, the agent reports that in an
event.
"""

import asyncio
import logging
import zlib
from collections import deque
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import msgspec

from edgekube.agent.kubelet.common import container_labels as labels
from edgekube.agent.kubelet.common.event_recorder import EventRecorder
from edgekube.agent.kubelet.status.budget import BudgetMeter
from edgekube.agent.link import NodeLink
from edgekube.agent.link.event_journal import MAX_BYTES
from edgekube.api.resource import Key
from edgekube.host.board.base import BoardFacts
from edgekube.host.runtime.base import ContainerInfo
from edgekube.lib.clock import Clock, format_time
from edgekube.lib.filesystem.files import write_atomic
from edgekube.lib.formats.decoding import MalformedData, decode_msgpack, inflate
from edgekube.protocol.wire import HISTORY_REQUEST, EventReport, PastUsage

log = logging.getLogger(__name__)

SAMPLE_SECONDS = 300
"""The interval between usage samples while the node is offline."""
MAX_SAMPLES = 288
"""The maximum number of stored samples. They cover one day, like the server's history."""
CHECK_SECONDS = 15.0
"""The interval at which the backlog is checked, which is also the shortest time between two writes."""
MAX_SAVE_SECONDS = 900.0
"""The longest time between two writes while new events occur."""
IDLE_SAVE_SECONDS = 3600.0
"""The time between two writes if there are no new events, or if the node is over its budget."""


class UsageSample(msgspec.Struct, array_like=True, frozen=True):
    """A sample of the node's resource usage.

    It has both a Unix timestamp and a monotonic timestamp. The monotonic timestamp is valid only for the boot
    that `boot_id` identifies.
    """

    time: int
    boot_id: str
    monotonic: int
    usage: PastUsage


class StoredBacklog(msgspec.Struct, array_like=True, frozen=True):
    """The events and metrics that an offline node has stored on disk. The file is compressed."""

    time: float = 0.0
    is_complete: bool = True
    """Whether the file was written at a clean shutdown of the agent, so that no records are missing."""
    events: list[EventReport] = []
    samples: list[UsageSample] = []


class Backlog:
    """Stores a node's events and usage samples while it is offline, and forwards them later.

    The constructor loads the records that the agent stored before its last restart, so create this object
    before the connection to the server starts.
    """

    def __init__(
        self, link: NodeLink, *, file: Path, facts: BoardFacts, events: EventRecorder, clock: Clock
    ) -> None:
        self._link = link
        self._file = file
        self._facts = facts
        self._events = events
        self._clock = clock
        self._now = asyncio.get_running_loop().time
        self._stored = self._load()
        self._stored_at = self._now()
        self._save_interval = 0.0
        self._samples = deque(self._stored.samples, MAX_SAMPLES)
        self._sample_due = self._now() + CHECK_SECONDS
        for report in self._stored.events:
            link.events.add(report)
        if not self._stored.is_complete:
            since = format_time(self._stored.time) or "the node went offline"
            self._events.node_event(
                "RecordsLost",
                (
                    f"Events and metrics since {since} may be missing because the agent did not shut "
                    "down cleanly"
                ),
                warning=True,
            )

    async def run(self, budget: BudgetMeter) -> None:
        """Store events and metrics while offline and send them while online, until canceled.

        They are written to disk less often while the node exceeds the daily usage limits that `budget`
        tracks.
        """
        try:
            while True:
                await asyncio.sleep(CHECK_SECONDS)
                await (
                    self._forward()
                    if self._link.in_sync
                    else self._store(is_over_budget=budget.status.is_over)
                )
        finally:
            last = self._snapshot(is_complete=True)
            if last.events or last.samples or self._stored.time:
                self._write(last)

    def record_usage(self, node: Mapping[str, Any]) -> None:
        """Record a resource usage sample if the node is offline and the sampling interval has passed.

        `node` is the "node" section of a kubelet stats summary.
        """
        now = self._now()
        facts = self._facts
        if self._link.in_sync or now < self._sample_due:
            return
        self._sample_due = now + SAMPLE_SECONDS - 1
        temperature = node["board"]["temperatureCelsius"]
        usage = PastUsage(
            0,
            _percent(node["cpu"]["usageNanoCores"] / 1e9, facts.cpus),
            _percent(node["memory"]["workingSetBytes"], facts.memory),
            _percent(node["fs"]["usedBytes"], node["fs"]["capacityBytes"]),
            None if temperature is None else round(temperature),
        )
        self._samples.append(UsageSample(int(self._clock()), facts.boot_id, int(now), usage))

    def record_log_gap(self, info: ContainerInfo) -> None:
        """Record an event if log rotation drops part of a container's log while the node is offline."""
        pod = self._link.cache.pods.get(Key(info.labels[labels.POD_NAMESPACE], info.labels[labels.POD_NAME]))
        if pod is not None and not self._link.in_sync:
            text = (
                "The oldest part of the log was dropped while the node was offline; see "
                "the setting container-log-max-size"
            )
            self._events.pod_event(
                pod, "LogDropped", text, warning=True, container=info.labels[labels.CONTAINER_NAME]
            )

    async def _forward(self) -> None:
        past = [msgspec.structs.replace(each.usage, age_seconds=self._age(each)) for each in self._samples]
        if past and await self._link.requests.deliver(HISTORY_REQUEST, msgspec.msgpack.encode(past)):
            self._samples.clear()
        if (
            self._stored != StoredBacklog()
            and not self._samples
            and set(self._stored.events).isdisjoint(self._link.events.unconfirmed())
        ):
            self._stored = StoredBacklog()
            self._save_interval = 0.0
            await asyncio.to_thread(self._file.unlink, missing_ok=True)

    def _age(self, sample: UsageSample) -> int:
        is_this_boot = sample.boot_id == self._facts.boot_id
        return round(self._now() - sample.monotonic if is_this_boot else self._clock() - sample.time)

    async def _store(self, *, is_over_budget: bool) -> None:
        snapshot = self._snapshot(is_complete=False)
        # The budget never delays the first write. Without a file, the agent could not report records lost in
        # a power cut.
        is_throttled = is_over_budget and not self._stored.is_complete
        has_new_events = snapshot.events != self._stored.events and not is_throttled
        if self._now() - self._stored_at >= (self._save_interval if has_new_events else IDLE_SAVE_SECONDS):
            self._stored = snapshot
            self._stored_at = self._now()
            self._save_interval = min(max(2 * self._save_interval, CHECK_SECONDS), MAX_SAVE_SECONDS)
            await asyncio.to_thread(self._write, snapshot)

    def _snapshot(self, *, is_complete: bool) -> StoredBacklog:
        return StoredBacklog(self._clock(), is_complete, self._link.events.unconfirmed(), list(self._samples))

    def _write(self, backlog: StoredBacklog) -> None:
        try:
            write_atomic(self._file, zlib.compress(msgspec.msgpack.encode(backlog)))
        except OSError as error:
            log.warning("cannot write the buffered events and metrics to %s: %s", self._file, error.strerror)

    def _load(self) -> StoredBacklog:
        try:
            return decode_msgpack(inflate(self._file.read_bytes(), 2 * MAX_BYTES), StoredBacklog)
        except (OSError, MalformedData) as error:
            return StoredBacklog(is_complete=isinstance(error, FileNotFoundError))


def _percent(part: float, whole: float) -> int:
    return round(100 * part / whole) if whole else 0
