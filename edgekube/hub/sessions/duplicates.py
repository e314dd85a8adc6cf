"""Detects two running agents that use the same key.

This happens when an SD card is copied and the boards have no serial numbers that would reveal the copy.

Each run of an agent has a unique epoch, which is part of every message. After a restart, the old epoch never
appears again. If two agents are running, their epochs alternate. The code in this module does no I/O.
"""

from dataclasses import dataclass, field

MAX_EPOCHS = 8
MIN_REAPPEARANCES = 3
"""The number of times that an older epoch must reappear before the newer agent counts as a duplicate."""
REAPPEARANCE_GAP_SECONDS = 1.0
"""The minimum time between two reappearances that count.

The delayed messages of a terminated agent arrive in a single burst.
"""


@dataclass(slots=True)
class DuplicateDetector:
    """Tracks the epochs in the messages of one node to detect a second agent with the same key."""

    duplicate: str = ""
    """The epoch of the agent that started second, or "" if no duplicate has been detected."""
    current: str = ""
    _reappearances: dict[str, int] = field(default_factory=dict)
    """For each epoch, oldest first, how often an older epoch appeared after it."""
    _counted_at: float = -float("inf")

    def observe(self, epoch: str, now: float) -> bool:
        """Record a message, and return True if its sender must be notified of the duplicate.

        Args:
            epoch: The epoch of the agent that sent the message.
            now: The time on the monotonic clock, in seconds.
        """
        previous = self.current
        self.current = epoch
        if epoch not in self._reappearances:
            self._reappearances[epoch] = 0
            self._counted_at = now
            if len(self._reappearances) > MAX_EPOCHS:
                del self._reappearances[next(iter(self._reappearances))]
        elif epoch != previous and now - self._counted_at >= REAPPEARANCE_GAP_SECONDS:
            order = list(self._reappearances)
            if order.index(epoch) < order.index(previous):
                self._reappearances[previous] += 1
                self._counted_at = now
                if self._reappearances[previous] >= MIN_REAPPEARANCES:
                    self.duplicate = previous
        return bool(self.duplicate) and self.duplicate in {epoch, previous}
