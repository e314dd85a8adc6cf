"""Detects two running agents that use the same private key.

This happens when an SD card is copied and the boards have no serial numbers that would reveal the copy.

Every message from an agent contains an ID of the agent's current run, called its epoch. After a restart, the
old epoch never appears again. If two agents are running, their epochs alternate. The code in this module does
no I/O.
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
    """Detects a second agent that uses a node's private key.

    It compares the IDs in the node's messages. An agent has a new ID each time it starts.
    """

    duplicate: str = ""
    """The epoch of the agent that started second, or "" if no duplicate has been detected."""
    current: str = ""
    _reappearances: dict[str, int] = field(default_factory=dict)
    """For each epoch, oldest first, how often an older epoch appeared after it."""
    _counted_at: float = -float("inf")

    def observe(self, epoch: str, now: float) -> bool:
        """Record a message from an agent, and check whether a second agent uses the same private key.

        Args:
            epoch: The ID of the agent process that sent the message. It changes whenever the agent restarts.
            now: The time on the monotonic clock, in seconds.

        Returns:
            True if the sender must be notified that two agents use its private key.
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
