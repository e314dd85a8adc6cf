"""Keeps the time at which each primary last confirmed each of its standby copies, in memory."""

from dataclasses import dataclass

from edgekube.api.edge.copy_evidence import copy_id
from edgekube.api.edge.local_volumes import LocalVolume, primary_of
from edgekube.lib.clock import Clock
from edgekube.protocol.wire import CopyChecks, Envelope

MAX_COPIES_PER_NODE = 2000
MAX_AGE_SECONDS = 1 << 28
BURST_SECONDS = 5.0
"""Messages that arrive within this time may have waited in the same queue."""


@dataclass(slots=True, kw_only=True)
class _ClockOffset:
    """The difference between the monotonic clocks of the hub and of one agent process.

    A delayed message makes the difference too large, and a copy would then seem newer than it is. A larger
    difference therefore counts only when a later message repeats it.
    """

    epoch: str
    previous: float
    latest: float
    measured_at: float

    def update(self, measured: float, *, now: float) -> float:
        if now - self.measured_at > BURST_SECONDS:
            self.previous = self.latest
            self.measured_at = now
        self.latest = measured
        return min(self.previous, measured)


class CopyCheckCollector:
    """Receives the confirmations of nodes. `tick` is a monotonic clock."""

    def __init__(self, tick: Clock) -> None:
        self._tick = tick
        self._offsets: dict[str, _ClockOffset] = {}
        self._times: dict[str, dict[int, float]] = {}

    def received(self, node: str, envelope: Envelope, checks: CopyChecks) -> None:
        """Record a node's confirmations. Those that a restarted agent omits remain true, and keep aging."""
        now = self._tick()
        measured = now - checks.sent_at
        if node not in self._offsets or self._offsets[node].epoch != envelope.epoch:
            self._offsets[node] = _ClockOffset(
                epoch=envelope.epoch, previous=measured, latest=measured, measured_at=now
            )
        offset = self._offsets[node].update(measured, now=now)
        new = {copy: min(time + offset, now) for copy, time in checks.times}
        kept = [each for each in self._times.get(node, {}).items() if each[0] not in new]
        self._times[node] = dict([*kept, *new.items()][-MAX_COPIES_PER_NODE:])

    def ages(self, volume: LocalVolume) -> dict[str, float]:
        """Return the age in seconds of each copy that the volume's own primary has confirmed, by node."""
        primary = primary_of(volume)
        times = self._times.get(primary.node, {}) if primary else {}
        found = ((each.node, times.get(copy_id(volume, each.node))) for each in volume.spec.placements)
        return {node: min(self._tick() - time, MAX_AGE_SECONDS) for node, time in found if time is not None}
