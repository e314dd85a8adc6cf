"""
Store and forward: events and statistics of the time without a server are kept on disk, and sent when it is back.

The file exists only meanwhile. It is written less often the longer that lasts; an event marks what a power cut took.
"""

import asyncio
import logging
import zlib
from collections import deque
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import msgspec

from edgekube.api.resource import Key
from edgekube.board.base import BoardFacts
from edgekube.lib.clock import Clock, format_time
from edgekube.lib.filesystem.files import write_atomic
from edgekube.lib.formats.decoding import MalformedData, decode_msgpack, inflate
from edgekube.node.common import container_labels as labels
from edgekube.node.common.event_recorder import EventRecorder
from edgekube.node.link import NodeLink
from edgekube.node.link.event_journal import MAX_BYTES
from edgekube.node.status.budget import BudgetMeter
from edgekube.runtime.base import ContainerInfo
from edgekube.transport.wire import HISTORY_REQUEST, EventReport, PastUsage

log = logging.getLogger(__name__)

SAMPLE_SECONDS = 300
SAMPLES = 288
"""As the server's history: a day."""
LOOK_SECONDS = 15.0
SAVE_SECONDS = 900.0
IDLE_SAVE_SECONDS = 3600.0
"""Between two writes: at first, in the end, and without new events or over budget."""


class UsageSample(msgspec.Struct, array_like=True, frozen=True):
    """A reading, and its time by the wall clock and by the monotonic clock of a boot."""

    time: int
    boot_id: str
    monotonic: int
    usage: PastUsage


class StoredBacklog(msgspec.Struct, array_like=True, frozen=True):
    """The file, compressed; `is_whole`: it was written as the agent ended."""

    time: float = 0.0
    is_whole: bool = True
    events: list[EventReport] = []
    samples: list[UsageSample] = []


class Backlog:
    """Takes up what the agent before left; make it before the link runs."""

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
        self._pause = 0.0
        self._samples = deque(self._stored.samples, SAMPLES)
        self._sample_due = self._now() + LOOK_SECONDS
        for report in self._stored.events:
            link.events.add(report)
        if not self._stored.is_whole:
            since = format_time(self._stored.time) or "the node was cut off"
            self._events.node_event(
                "RecordsLost",
                f"Events and statistics since {since} may be missing: the agent ended abruptly",
                warning=True,
            )

    async def run(self, budget: BudgetMeter) -> None:
        """Store or forward until canceled. The file is written less often while the node is over `budget`."""
        try:
            while True:
                await asyncio.sleep(LOOK_SECONDS)
                await (
                    self._forward()
                    if self._link.in_sync
                    else self._store(is_over_budget=budget.status.is_over)
                )
        finally:
            last = self._snapshot(whole=True)
            if last.events or last.samples or self._stored.time:
                self._write(last)

    def record_usage(self, node: Mapping[str, Any]) -> None:
        """Keep a sample of the node's part of a stats summary, if the node is offline and a sample is due."""
        now = self._now()
        facts = self._facts
        if self._link.in_sync or now < self._sample_due:
            return
        self._sample_due = now + SAMPLE_SECONDS - 1
        heat = node["board"]["temperatureCelsius"]
        usage = PastUsage(
            0,
            _percent(node["cpu"]["usageNanoCores"] / 1e9, facts.cpus),
            _percent(node["memory"]["workingSetBytes"], facts.memory),
            _percent(node["fs"]["usedBytes"], node["fs"]["capacityBytes"]),
            None if heat is None else round(heat),
        )
        self._samples.append(UsageSample(int(self._clock()), facts.boot_id, int(now), usage))

    def record_log_gap(self, info: ContainerInfo) -> None:
        """Record an event if rotation dropped part of a container's log while the node is offline."""
        pod = self._link.cache.pods.get(Key(info.labels[labels.POD_NAMESPACE], info.labels[labels.POD_NAME]))
        if pod is not None and not self._link.in_sync:
            text = "The oldest part of the log was dropped while the node was cut off; see --container-log-max-size"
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
            self._pause = 0.0
            await asyncio.to_thread(self._file.unlink, missing_ok=True)

    def _age(self, sample: UsageSample) -> int:
        is_this_boot = sample.boot_id == self._facts.boot_id
        return round(self._now() - sample.monotonic if is_this_boot else self._clock() - sample.time)

    async def _store(self, *, is_over_budget: bool) -> None:
        found = self._snapshot(whole=False)
        # No budget holds the first write back: without a file, nothing would tell of what a power cut took.
        is_sparing = is_over_budget and not self._stored.is_whole
        has_news = found.events != self._stored.events and not is_sparing
        if self._now() - self._stored_at >= (self._pause if has_news else IDLE_SAVE_SECONDS):
            self._stored = found
            self._stored_at = self._now()
            self._pause = min(max(2 * self._pause, LOOK_SECONDS), SAVE_SECONDS)
            await asyncio.to_thread(self._write, found)

    def _snapshot(self, *, whole: bool) -> StoredBacklog:
        return StoredBacklog(self._clock(), whole, self._link.events.unconfirmed(), list(self._samples))

    def _write(self, backlog: StoredBacklog) -> None:
        try:
            write_atomic(self._file, zlib.compress(msgspec.msgpack.encode(backlog)))
        except OSError as error:
            log.warning("cannot write %s: %s", self._file, error.strerror)

    def _load(self) -> StoredBacklog:
        try:
            return decode_msgpack(inflate(self._file.read_bytes(), 2 * MAX_BYTES), StoredBacklog)
        except (OSError, MalformedData) as error:
            return StoredBacklog(is_whole=isinstance(error, FileNotFoundError))


def _percent(part: float, whole: float) -> int:
    return round(100 * part / whole) if whole else 0
