"""Allocation of numbers (addresses, ports) from a range; atomic, since nothing is awaited."""

import random
import time
from collections.abc import Iterable, Iterator
from itertools import chain


class AllocationMap:
    """The allocated numbers, each with the time of its allocation."""

    def __init__(self) -> None:
        self._since: dict[int, float] = {}
        """Monotonic seconds."""

    def __contains__(self, number: int) -> bool:
        return number in self._since

    def allocate(self, number: int) -> bool:
        """Allocate this number; False when it is allocated already."""
        if number in self._since:
            return False
        self._since[number] = time.monotonic()
        return True

    def release(self, number: int) -> None:
        """Release a number."""
        self._since.pop(number, None)

    def __iter__(self) -> Iterator[int]:
        return iter(tuple(self._since))

    def retain(self, used: Iterable[int], before: float) -> set[int]:
        """Keep what is `used`, and what was allocated since `before`; return the leaked ones."""
        used = set(used)
        leaked = {n for n, since in self._since.items() if n not in used and since < before}
        for number in leaked:
            del self._since[number]
        for number in used - self._since.keys():
            self._since[number] = before
        return leaked


class RangeAllocator:
    """
    Allocates from `first` to `last`; the low `band` is for those who name a number (KEP-3070).

    New ones are drawn from above the band first (KEP-3070, KEP-3668), and never from those `reserved`.
    """

    def __init__(
        self, first: int, last: int, *, allocations: AllocationMap, band: int, reserved: Iterable[int] = ()
    ) -> None:
        self.first = first
        self.last = last
        self._reserved = frozenset(reserved)
        self._ledger = allocations
        self._band = first + min(band, last - first)

    def __contains__(self, number: int) -> bool:
        return self.first <= number <= self.last

    def allocate_next(self) -> int | None:
        """Allocate any number; None when the range is full."""
        for low, high in ((self._band, self.last), (self.first, self._band - 1)):
            if low > high:
                continue
            start = random.randint(low, high)  # noqa: S311 - spreading, no secret
            for number in chain(range(start, high + 1), range(low, start)):
                if number not in self._reserved and self._ledger.allocate(number):
                    return number
        return None


def static_address_band(size: int) -> int:
    """Return how many addresses are reserved for static assignment (KEP-3070)."""
    return min(max(16, size // 16), 256)


def static_port_band(size: int) -> int:
    """Return how many node ports are reserved for static assignment (KEP-3668): none of a very small range."""
    return min(max(16, size // 32), 128) if size > 16 else 0
