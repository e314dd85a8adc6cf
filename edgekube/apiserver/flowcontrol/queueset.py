"""Implements the queues of one priority level, with shuffle sharding and fair queuing.

A hash assigns each flow a small subset of the queues, called its hand. A request joins the shortest queue in
its flow's hand. A flow that fills its own queues therefore leaves other queues free for other flows.

The next request comes from the queue that has received the least service, regardless of the queue's length
(Goyal, Vin and Chen, "Start-time Fair Queueing"). The code in this module does no I/O.
"""

from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass, field
from functools import cached_property
from hashlib import blake2b
from typing import Generic, TypeVar

T = TypeVar("T")


@dataclass(frozen=True, slots=True)
class QueuingConfig:
    """The concurrency limit and queue settings of a priority level.

    Attributes:
        seats: The maximum number of concurrent requests.
        queues: The number of queues. If it is 0, a request that finds no free seat is rejected.
        hand: The number of queues that one flow may use.
        length: The maximum number of requests in one queue.
    """

    seats: int
    queues: int = 0
    hand: int = 1
    length: int = 0


@dataclass(slots=True)
class _Queue(Generic[T]):
    waiting: deque[tuple[float, T]] = field(default_factory=deque)
    finish: float = 0.0


def deal_queues(flow: str, queuing: QueuingConfig) -> tuple[int, ...]:
    """Return the indexes of the queues that a flow may use, based on a hash of the flow's name.

    In API Priority and Fairness, a flow is a group of requests, such as those of one user.
    """
    value = int.from_bytes(blake2b(flow.encode(), digest_size=16).digest())
    available = list(range(queuing.queues))
    hand = []
    for _ in range(min(queuing.hand, queuing.queues)):
        value, index = divmod(value, len(available))
        hand.append(available.pop(index))
    return tuple(hand)


class QueueSet(Generic[T]):
    """Counts the executing requests of a priority level and queues the waiting ones."""

    def __init__(self, queuing: QueuingConfig) -> None:
        self.queuing = queuing
        self.running = 0
        self.waiting = 0
        self._virtual_time = 0.0
        self._hands: dict[str, tuple[int, ...]] = {}

    @cached_property
    def _queues(self) -> list[_Queue[T]]:
        """The queues. They are created on demand, because no request ever waits in most priority levels."""
        return [_Queue() for _ in range(self.queuing.queues)]

    def try_start(self) -> bool:
        """Take a seat (concurrency slot) for a request, and return whether that succeeded.

        It fails if all seats are taken or other requests are waiting.
        """
        if self.waiting or self.running >= self.queuing.seats:
            return False
        self.running += 1
        return True

    def enqueue(self, flow: str, item: T) -> bool:
        """Add a request to the shortest queue that its flow may use. Return False if that is full.

        In API Priority and Fairness, a flow is a group of requests, such as those of one user.
        """
        if not self._queues:
            return False
        queue = min((self._queues[index] for index in self._hand(flow)), key=lambda each: len(each.waiting))
        if len(queue.waiting) >= self.queuing.length:
            return False
        start = max(self._virtual_time, queue.finish)
        queue.finish = start + 1.0
        queue.waiting.append((start, item))
        self.waiting += 1
        return True

    def remove(self, item: T) -> None:
        """Remove a request that is no longer waiting from its queue."""
        for queue in self._queues:
            remaining = deque(entry for entry in queue.waiting if entry[1] is not item)
            self.waiting -= len(queue.waiting) - len(remaining)
            queue.waiting = remaining

    def finished(self, seats: int = 1) -> Sequence[T]:
        """Release the seats (concurrency slots) of finished requests.

        Returns:
            The waiting requests that can start now.
        """
        self.running -= seats
        started: list[T] = []
        while self.waiting and self.running < self.queuing.seats:
            queue = min((each for each in self._queues if each.waiting), key=lambda each: each.waiting[0][0])
            self._virtual_time, item = queue.waiting.popleft()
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
