"""Decides which eviction thresholds are met and which pressure conditions are true.

A threshold stays met until its minimum reclaim amount is available again. A condition stays true until the
pressure has been gone for the transition period, so that it does not flap.

The logic follows the kubelet's eviction_manager.go. The functions in this module do no I/O.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

from edgekube.config.eviction_settings import SIGNALS, Threshold

ORDER = {signal: number for number, signal in enumerate(SIGNALS)}
NEAR_THRESHOLD_FACTOR = 2
"""Memory is checked more often below this multiple of its threshold, because it can run out in seconds."""


@dataclass(frozen=True, slots=True)
class Observation:
    """The available amount and the capacity for an eviction signal, in bytes, inodes or processes."""

    available: int
    capacity: int


Observations = Mapping[str, Observation]


@dataclass(frozen=True, slots=True)
class EvictionState:
    """The state that is carried from one eviction check to the next. Times are monotonic seconds."""

    met: tuple[Threshold, ...] = ()
    """The thresholds that require action because they have been met for their whole grace period."""
    met_since: Mapping[Threshold, float] = field(default_factory=dict)
    """The time since which each threshold has been met."""
    pressures: Mapping[str, float] = field(default_factory=dict)
    """The time at which each pressure condition was last observed."""

    @property
    def conditions(self) -> frozenset[str]:
        """The node pressure conditions, such as MemoryPressure, that are currently true."""
        return frozenset(self.pressures)


def is_met(threshold: Threshold, observations: Observations, *, reclaiming: bool = False) -> bool:
    """Return whether the available amount of a resource is below an eviction threshold.

    Args:
        observations: The current measurements, by eviction signal.
        reclaiming: Whether to add the minimum reclaim amount (evictionMinimumReclaim) to the threshold.
    """
    observation = observations.get(threshold.signal)
    if observation is None or observation.capacity <= 0:
        return False
    required = threshold.amount.of(observation.capacity)
    if reclaiming:
        required += threshold.reclaim.of(observation.capacity)
    return observation.available < required


def threshold_bytes(thresholds: Sequence[Threshold], observations: Observations, *, disk_bytes: int) -> int:
    """Return the highest threshold for the free space of a disk, or 0. A disk is identified by its size."""
    signals = {signal for signal, each in observations.items() if each.capacity == disk_bytes}
    own = (t for t in thresholds if t.resource == "ephemeral-storage" and t.signal in signals)
    return max((t.amount.of(disk_bytes) for t in own), default=0)


def update_state(
    state: EvictionState,
    thresholds: Sequence[Threshold],
    observations: Observations,
    *,
    now: float,
    transition: float,
) -> EvictionState:
    """Return the eviction state after a new set of observations.

    Args:
        state: The state from the previous check.
        now: The time on the monotonic clock, in seconds.
        transition: How long a condition stays true after its pressure is gone, in seconds.
    """
    unresolved = {t for t in state.met if is_met(t, observations, reclaiming=True)}
    met = [t for t in thresholds if is_met(t, observations) or t in unresolved]
    first = {t: state.met_since.get(t, now) for t in met}
    pressures = {c: at for c, at in state.pressures.items() if now - at < transition}
    pressures.update({t.condition: now for t in met})
    due = [t for t in met if now - first[t] >= (t.grace or 0.0)]
    due.sort(key=lambda t: (ORDER[t.signal], t.grace is not None))
    return EvictionState(tuple(due), first, pressures)


def seconds_to_next_check(
    state: EvictionState,
    thresholds: Sequence[Threshold],
    observations: Observations,
    *,
    now: float,
    period: float,
) -> float:
    """Return the delay before the next eviction check, in seconds.

    The delay is shorter than usual when memory is close to a threshold, or when a grace period is about to
    end.

    Args:
        now: The time on the monotonic clock, in seconds.
        period: The normal interval between checks, in seconds.
    """
    waits = [period]
    waits += [
        max(since + t.grace - now, 0.1)
        for t, since in state.met_since.items()
        if t.grace and t not in state.met
    ]
    for threshold in thresholds:
        observation = observations.get(threshold.signal)
        if observation is None or threshold.signal != "memory.available":
            continue
        if observation.available < NEAR_THRESHOLD_FACTOR * threshold.amount.of(observation.capacity):
            waits.append(period / 5)
    return min(waits)
