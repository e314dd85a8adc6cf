"""
Finds two living agents with one key: a card was copied, and the boards have no serial numbers to notice it by. Pure.

Each run of an agent has an epoch. One that was restarted is never heard again; two that live take turns.
"""

from dataclasses import dataclass, field

MAX_EPOCHS = 8
RETURNS = 3
RETURN_SPACING_SECONDS = 1.0
"""How often, and how far apart, an older epoch must come back: a dead agent's late messages come in one burst."""


@dataclass(slots=True)
class DuplicateDetector:
    """Follows the epochs that one node's messages carry."""

    duplicate: str = ""
    """The epoch of the agent that came second; "" while there is none."""
    current: str = ""
    _returns: dict[str, int] = field(default_factory=dict)
    """By epoch, oldest first: how often an older one was heard after it."""
    _counted_at: float = -float("inf")

    def observe(self, epoch: str, now: float) -> bool:
        """Note a message; tell whether its sender is to be told of `duplicate`. `now` is monotonic seconds."""
        previous = self.current
        self.current = epoch
        if epoch not in self._returns:
            self._returns[epoch] = 0
            self._counted_at = now
            if len(self._returns) > MAX_EPOCHS:
                del self._returns[next(iter(self._returns))]
        elif epoch != previous and now - self._counted_at >= RETURN_SPACING_SECONDS:
            order = list(self._returns)
            if order.index(epoch) < order.index(previous):
                self._returns[previous] += 1
                self._counted_at = now
                if self._returns[previous] >= RETURNS:
                    self.duplicate = previous
        return bool(self.duplicate) and self.duplicate in {epoch, previous}
