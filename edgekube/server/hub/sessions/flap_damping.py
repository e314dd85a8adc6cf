"""Keeps a node with an unstable connection NotReady until the connection is stable (flap damping).

The code in this module does no I/O. All times are in seconds on the monotonic clock.
"""

from dataclasses import dataclass

FLAP_THRESHOLD = 4
"""The number of disconnections within `WINDOW_SECONDS` at which a connection counts as flapping."""
WINDOW_SECONDS = 300.0
"""The period in which disconnections are counted."""
HOLD_SECONDS = 60.0
"""The time that a flapping connection must stay up before the node becomes Ready.

Each change of the Ready condition causes writes, and endpoint updates for other nodes.
"""


@dataclass(slots=True)
class FlapDamper:
    """Tracks a node's recent disconnections, to keep it NotReady while its connection is unstable."""

    _epoch: str = ""
    _losses: tuple[float, ...] = ()
    _reconnected_at: float | None = None
    _is_held: bool = False

    def lost(self, epoch: str, now: float) -> None:
        """Record that the node is offline. Repeated calls during one outage count once.

        `epoch` identifies the run of the agent. Disconnections of earlier runs are forgotten.
        """
        if self._reconnected_at is not None:
            recent = [each for each in self._losses if epoch == self._epoch and now - each < WINDOW_SECONDS]
            self._epoch = epoch
            self._losses = (*recent, now)[-FLAP_THRESHOLD:]
            self._reconnected_at = None

    def hold(self, epoch: str, now: float) -> float:
        """Record that the node is connected, and return the seconds until it may become Ready.

        The result is 0 unless the node's connection has been unstable. `epoch` identifies the current run of
        the agent.
        """
        if self._reconnected_at is None:
            self._reconnected_at = now
        is_flapping = epoch == self._epoch and len(self._losses) == FLAP_THRESHOLD
        remaining = max(self._reconnected_at + HOLD_SECONDS - now, 0.0) if is_flapping else 0.0
        self._is_held = remaining > 0
        return remaining

    def is_damped(self, now: float) -> bool:
        """Return True if the node recently went offline again before it was allowed to become Ready.

        The node is still NotReady because of its unstable connection, so the new outage does not need to be
        reported yet.
        """
        return self._is_held and now - self._losses[-1] < HOLD_SECONDS
