"""Health of the scheduler and the controllers on this server, for `kubectl get componentstatuses`."""

import time
from collections.abc import Iterable

from edgekube.control.informer import Informers
from edgekube.control.queue_metrics import QueueMetrics
from edgekube.lib.clock import Clock

STUCK_SECONDS = 600.0
"""Time after which a reconcile that has not returned counts as stuck."""


class LeaderTasks:
    """Tasks that run while this server is the leader; a server that stands by is healthy."""

    def __init__(self, informers: Informers, *, tick: Clock = time.monotonic) -> None:
        self._informers = informers
        self._tick = tick
        self._since: float | None = None

    def begin(self) -> None:
        """Record that the tasks run from now on."""
        self._since = self._tick()

    async def scheduler(self) -> str:
        """Return why the scheduler is unhealthy; "" if it is healthy."""
        return self._blind()

    async def controllers(self, meters: Iterable[tuple[str, QueueMetrics]]) -> str:
        """Return why the controllers are unhealthy, from their queues' metrics; "" if they are healthy."""
        oldest = {name: min(meter.taken.values()) for name, meter in meters if meter.taken}
        stuck = sorted(name for name, began in oldest.items() if self._tick() - began > STUCK_SECONDS)
        return f"no progress for {STUCK_SECONDS:.0f} s: {', '.join(stuck)}" if stuck else self._blind()

    def _blind(self) -> str:
        if self._since is None:
            return ""
        missing = sorted({one.resource.plural for one in self._informers if not one.synced.is_set()})
        return f"waiting for {', '.join(missing)}" if missing else ""
