"""Report the health of the scheduler and the controllers for `kubectl get componentstatuses`."""

import time
from collections.abc import Iterable

from edgekube.client.control.informer import Informers
from edgekube.client.control.queue_metrics import QueueMetrics
from edgekube.lib.clock import Clock

STUCK_SECONDS = 600.0
"""A reconcile call that has been running for this long is considered stuck."""


class LeaderTasks:
    """Checks the health of the scheduler and the controllers on the elected leader server.

    A server that is not the leader always counts as healthy.
    """

    def __init__(self, informers: Informers, *, tick: Clock = time.monotonic) -> None:
        self._informers = informers
        self._tick = tick
        self._since: float | None = None

    def begin(self) -> None:
        """Record that the scheduler and the controllers have started."""
        self._since = self._tick()

    async def scheduler(self) -> str:
        """Return the reason why the scheduler is unhealthy, or "" if it is healthy."""
        return self._unsynced_informers()

    async def controllers(self, meters: Iterable[tuple[str, QueueMetrics]]) -> str:
        """Return the reason why the controllers are unhealthy, or "" if they are healthy.

        Args:
            meters: The name and the work queue metrics of each controller.
        """
        oldest = {name: min(meter.taken.values()) for name, meter in meters if meter.taken}
        stuck = sorted(name for name, began in oldest.items() if self._tick() - began > STUCK_SECONDS)
        return (
            f"these controllers have made no progress for {STUCK_SECONDS:.0f} s: {', '.join(stuck)}"
            if stuck
            else self._unsynced_informers()
        )

    def _unsynced_informers(self) -> str:
        """Return a message that lists the informers that have not synced, or "" if all have."""
        if self._since is None:
            return ""
        missing = sorted({one.resource.plural for one in self._informers if not one.synced.is_set()})
        return f"informer caches have not synced yet, waiting for {', '.join(missing)}" if missing else ""
