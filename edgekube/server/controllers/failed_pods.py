"""Slows down the replacement of pods that nodes keep rejecting or evicting.

A node rejects a pod within milliseconds, so an immediate replacement would fill the store and wear out the
SD card. Jobs have their own backoff.
"""

from collections.abc import Callable, Iterable, Sequence

from edgekube.api.resource import Object
from edgekube.api.types import core_v1
from edgekube.lib.backoff import Backoff
from edgekube.lib.clock import Clock

MAX_DELAY_SECONDS = 60.0
KEPT_PODS = 7
"""The number of refused pods that a ReplicaSet keeps. It is enough to reach the longest delay."""
RECENT_SECONDS = 600.0
_Slot = tuple[str, int | None, str]


def creation_delay(ages: Iterable[float]) -> float:
    """Return the seconds until a ReplicaSet may create pods, given the ages of its refused pods."""
    recent = [age for age in ages if 0 <= age < RECENT_SECONDS]
    if len(recent) <= 1:
        return 0.0
    return max(0.0, min(2.0 ** (len(recent) - 1), MAX_DELAY_SECONDS) - min(recent))


class ReplacementBackoff:
    """The backoff of the workloads that delete a failed pod before they replace it.

    Args:
        slot_of: Returns what a pod has in common with its replacement, such as its node.
        limit: The longest delay in seconds.
    """

    def __init__(self, tick: Clock, slot_of: Callable[[core_v1.Pod], str], *, limit: float) -> None:
        self._tick = tick
        self._slot_of = slot_of
        self._limit = limit
        self._failures = Backoff[_Slot](first=1.0, limit=limit)
        self._due_at: dict[_Slot, float] = {}

    def take_due(
        self, owner: Object, failed: Sequence[core_v1.Pod]
    ) -> tuple[list[core_v1.Pod], float | None]:
        """Return the pods to replace now, and the seconds until the next one. A new spec ends the delay."""
        now = self._tick()
        for slot in [slot for slot, at in self._due_at.items() if now - at > 2 * self._limit]:
            del self._due_at[slot]
            self._failures.forget(slot)
        due = []
        delays = []
        for pod in failed:
            slot = (owner.metadata.uid, owner.metadata.generation, self._slot_of(pod))
            if (delay := self._due_at.get(slot, now) - now) > 0:
                delays.append(delay)
            else:
                self._due_at[slot] = now + self._failures.next(slot)
                due.append(pod)
        return due, min(delays, default=None)
