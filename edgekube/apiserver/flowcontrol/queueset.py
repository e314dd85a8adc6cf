"""
The queues of one priority level: seats, shuffle sharding, and start-time fair queueing. Pure.

A flow may wait in a few of many queues (its hand, drawn by a hash), and takes the shortest: so a flow
that fills its hand leaves every other flow a queue that is free. Whoever waited in the queue that was
served least comes next, whatever the number of requests behind it (Goyal, Vin, Chen: "Start-time Fair Queueing").
"""

from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass, field
from hashlib import blake2b
from typing import Generic, TypeVar

T = TypeVar("T")


@dataclass(frozen=True, slots=True)
class QueuingConfig:
    """Seats, number of queues, hand size and queue length; without queues requests are rejected at once."""

    seats: int
    queues: int = 0
    hand: int = 1
    length: int = 0


@dataclass(slots=True)
class _Queue(Generic[T]):
    waiting: deque[tuple[float, T]] = field(default_factory=deque)
    finish: float = 0.0


def deal_queues(flow: str, queuing: QueuingConfig) -> tuple[int, ...]:
    """Return the distinct queues that a flow may use."""
    value = int.from_bytes(blake2b(flow.encode(), digest_size=16).digest())
    left = list(range(queuing.queues))
    drawn = []
    for _ in range(min(queuing.hand, queuing.queues)):
        value, index = divmod(value, len(left))
        drawn.append(left.pop(index))
    return tuple(drawn)


class QueueSet(Generic[T]):
    """Counts executing requests and orders the waiting ones."""

    def __init__(self, queuing: QueuingConfig) -> None:
        self.queuing = queuing
        self.running = 0
        self.waiting = 0
        self._queues: list[_Queue[T]] = [_Queue() for _ in range(queuing.queues)]
        self._now = 0.0
        self._hands: dict[str, tuple[int, ...]] = {}

    def try_start(self) -> bool:
        """Take a seat, unless all are taken or requests are queued."""
        if self.waiting or self.running >= self.queuing.seats:
            return False
        self.running += 1
        return True

    def enqueue(self, flow: str, item: T) -> bool:
        """Queue in the shortest queue of the flow's hand; False when that is full."""
        if not self._queues:
            return False
        queue = min((self._queues[index] for index in self._hand(flow)), key=lambda each: len(each.waiting))
        if len(queue.waiting) >= self.queuing.length:
            return False
        start = max(self._now, queue.finish)
        queue.finish = start + 1.0
        queue.waiting.append((start, item))
        self.waiting += 1
        return True

    def leave(self, item: T) -> None:
        """Remove a request that does not wait any longer."""
        for queue in self._queues:
            kept = deque(each for each in queue.waiting if each[1] is not item)
            self.waiting -= len(queue.waiting) - len(kept)
            queue.waiting = kept

    def finished(self, seats: int = 1) -> Sequence[T]:
        """Release seats; return the requests that start now."""
        self.running -= seats
        started: list[T] = []
        while self.waiting and self.running < self.queuing.seats:
            queue = min((each for each in self._queues if each.waiting), key=lambda each: each.waiting[0][0])
            self._now, item = queue.waiting.popleft()
            self.waiting -= 1
            self.running += 1
            started.append(item)
        return started

    def _hand(self, flow: str) -> tuple[int, ...]:
        found = self._hands.get(flow)
        if found is None:
            if len(self._hands) > 1024:
                self._hands.clear()
            found = self._hands[flow] = deal_queues(flow, self.queuing)
        return found
