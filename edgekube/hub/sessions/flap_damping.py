"""Flap damping: a node whose link keeps breaking is Ready again only once it holds. Pure; seconds are monotonic."""

from dataclasses import dataclass

LOSSES = 4
WINDOW_SECONDS = 300.0
"""A link flaps that was lost so often within this time."""
HOLD_SECONDS = 60.0
"""How long it must then hold. Each change of Ready costs writes, and endpoints sent to other boards."""


@dataclass(slots=True)
class FlapDamper:
    """The losses of one node's link."""

    _epoch: str = ""
    _losses: tuple[float, ...] = ()
    _back_at: float | None = None
    _is_held: bool = False

    def lost(self, epoch: str, now: float) -> None:
        """Note that the node is away, once for each absence; `epoch` names the run of its agent."""
        if self._back_at is not None:
            recent = [each for each in self._losses if epoch == self._epoch and now - each < WINDOW_SECONDS]
            self._epoch = epoch
            self._losses = (*recent, now)[-LOSSES:]
            self._back_at = None

    def hold(self, epoch: str, now: float) -> float:
        """Note that the node is connected; return the seconds until it may be Ready."""
        if self._back_at is None:
            self._back_at = now
        flaps = epoch == self._epoch and len(self._losses) == LOSSES
        left = max(self._back_at + HOLD_SECONDS - now, 0.0) if flaps else 0.0
        self._is_held = left > 0
        return left

    def is_damped(self, now: float) -> bool:
        """Tell whether the present absence is no news yet: the node was not Ready before it."""
        return self._is_held and now - self._losses[-1] < HOLD_SECONDS
